//! Submits a change with the options `--dry-run`, `--strict`, `--plan` and `--yes`, and prints its plan (the list
//! of its effects).

use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use prost::Message;
use proto::admin::plans_client::PlansClient;
use proto::admin::{Effect, Plan, PlannedCall};
use proto::calls::Call;
use serde_json::{Value, json};
use tonic::{Request, Response};

use crate::client::{CommandError, Endpoints};
use crate::confirm::confirm;
use crate::output::{self, Format, printable};
use crate::review::Review;

const REPLY_MAX_BYTES: usize = 256 << 20;
/// How long a release waits for the vulnerability scans of its images. This equals the default of `scan wait
/// --timeout`.
const SCANS_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A protobuf request or response of the admin API.
pub(crate) trait Wire: Message + Clone + Default + 'static {}
impl<M: Message + Clone + Default + 'static> Wire for M {}

/// Sends a gRPC call. In a dry run, prints the plan and returns
/// `CommandError::DryRun`, which ends the command.
pub(crate) async fn submit<Q: Wire, R: Wire>(
    endpoints: &Endpoints,
    format: Format,
    call: Call<Q, R>,
    request: Request<Q>,
) -> Result<Response<R>, CommandError> {
    let change = Change {
        call,
        review: endpoints.review(),
    };
    Ok(Response::new(
        change.make(endpoints, format, request).await?.0,
    ))
}

/// Like [`submit`], but for calls that have their own `dry_run` field and return a response in a dry run too. Returns
/// the response and, in a dry run, the plan.
pub(crate) async fn submit_or_try<Q: Wire, R: Wire>(
    endpoints: &Endpoints,
    format: Format,
    call: Call<Q, R>,
    request: Request<Q>,
) -> Result<(R, Option<Plan>), CommandError> {
    let change = Change {
        call,
        review: endpoints.review(),
    };
    let (reply, plan) = change.make(endpoints, format, request).await?;
    Ok((reply, plan.filter(|_| change.review.dry_run)))
}

/// Repeats a release request while the node is waiting for a scan of the release's images.
pub(crate) async fn await_scans<T>(
    send: impl AsyncFn() -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let (deadline, mut has_told) = (Instant::now() + SCANS_TIMEOUT, false);
    loop {
        match send().await {
            Err(CommandError::Pending(_)) if Instant::now() < deadline => {
                if !std::mem::replace(&mut has_told, true) {
                    output::remark("note", "waiting for the scan that a scan rule requires");
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            outcome => return outcome,
        }
    }
}

/// A gRPC call that changes the cluster, with the user's `--dry-run`, `--strict` and `--plan` options.
pub(crate) struct Change<'c, Q, R> {
    pub(crate) call: Call<Q, R>,
    pub(crate) review: &'c Review,
}

impl<Q: Wire, R: Wire> Change<'_, Q, R> {
    /// Sends the change and returns the response and the plan. If the node only planned the change, prints the plan and
    /// returns an error.
    pub(crate) async fn make(
        &self,
        endpoints: &Endpoints,
        format: Format,
        request: Request<Q>,
    ) -> Result<(R, Option<Plan>), CommandError> {
        let (metadata, extensions, message) = request.into_parts();
        let request = || Request::from_parts(metadata.clone(), extensions.clone(), message.clone());
        let (reply, plan, refusal) = self.send(endpoints, request()).await?;
        if let Some(reply) = reply {
            plan.iter().for_each(remark);
            return Ok((reply, plan));
        }
        let plan = plan.unwrap_or_default();
        let is_harmful =
            !refusal.is_empty() && !self.review.strict && self.review.plan_id.is_empty();
        if is_harmful && format == Format::Table && std::io::stdin().is_terminal() {
            print(&plan, false);
            remark(&plan);
            confirm("go ahead?", "nothing was changed")?;
            let review = &Review {
                plan_id: plan.id,
                ..self.review.clone()
            };
            let (reply, plan, refusal) = Change { review, ..*self }
                .send(endpoints, request())
                .await?;
            return Ok((reply.ok_or(CommandError::Refused(refusal))?, plan));
        }
        match format {
            Format::Json => println!("{:#}", json!({ "plan": plan })),
            Format::Table => print(&plan, refusal.is_empty()),
        }
        remark(&plan);
        Err(if refusal.is_empty() {
            CommandError::DryRun
        } else if is_harmful {
            CommandError::Harm(refusal)
        } else {
            CommandError::Refused(refusal)
        })
    }

    /// Sends the change and returns the response, the plan and the reason for a refusal. The response is `None` if the
    /// node only planned the change. The reason is empty if the change was not refused.
    pub(crate) async fn send(
        &self,
        endpoints: &Endpoints,
        request: Request<Q>,
    ) -> Result<(Option<R>, Option<Plan>, String), CommandError> {
        let Review {
            dry_run,
            strict,
            plan_id,
            yes,
            given_options,
        } = self.review.clone();
        let wrapped = request.map(|message| PlannedCall {
            call: self.call.name.to_owned(),
            request: message.encode_to_vec().into(),
            dry_run,
            strict,
            plan_id,
            yes,
            given_options,
        });
        let mut plans = PlansClient::new(endpoints.connection().await?)
            .max_decoding_message_size(REPLY_MAX_BYTES);
        let outcome = plans.run(wrapped).await?.into_inner();
        let reply = outcome.reply.map(R::decode).transpose();
        let reply = reply.map_err(|error| CommandError::Refused(error.to_string()))?;
        Ok((reply, outcome.plan, outcome.refusal))
    }
}

pub(crate) fn remark(plan: &Plan) {
    plan.warnings
        .iter()
        .for_each(|text| output::remark("warning", text));
    plan.notes
        .iter()
        .for_each(|text| output::remark("note", text));
}

/// Prints the whole plan: the changed resources, the effects and the plan's ID.
pub(crate) fn print(plan: &Plan, is_dry_run: bool) {
    print_changes(plan);
    plan.effects.iter().for_each(print_effect);
    if plan.unlisted() > 0 {
        println!("and {} more", plan.unlisted());
    }
    print_id(plan);
    if is_dry_run {
        println!("{}", CommandError::DryRun);
    }
}

/// Prints only the plan's effects on pulls and its ID, for commands that have already listed the affected tags.
pub(crate) fn print_rest(plan: Option<&Plan>) {
    let pulls = plan
        .iter()
        .flat_map(|plan| &plan.effects)
        .filter(|one| matches!(one.action.as_str(), "refuse" | "allow"));
    pulls.for_each(print_effect);
    plan.into_iter().for_each(print_id);
}

/// Prints `reply` as JSON, adding the plan if there is one.
pub(crate) fn print_json(mut reply: Value, plan: Option<Plan>) {
    if let Some(plan) = plan {
        reply["plan"] = json!(plan);
    }
    println!("{reply:#}");
}

pub(crate) fn print_changes(plan: &Plan) {
    for one in &plan.changes {
        println!("{} {} {}", one.action, one.kind, printable(&one.name));
        for field in &one.fields {
            let sides = [('-', &field.before), ('+', &field.after)];
            for (sign, value) in sides.into_iter().filter(|(_, value)| !value.is_empty()) {
                println!("  {sign} {} = {}", field.name, printable(value));
            }
        }
    }
}

fn print_effect(one: &Effect) {
    let detail = match (one.before.as_str(), one.after.as_str()) {
        ("", "") if one.reason.is_empty() => String::new(),
        ("", "") => format!(": {}", one.reason),
        ("", digest) | (digest, "") => format!(" {digest:.19}"),
        (before, after) => format!(" {before:.19} -> {after:.19}"),
    };
    println!(
        "{}",
        printable(&format!("{} {}{detail}", one.action, one.target))
    );
}

fn print_id(plan: &Plan) {
    println!("plan {} {}", plan.id, plan.summary());
    if !plan.harms.is_empty() {
        println!(
            "the plan shows harm, so the change needs --yes or --plan {}",
            plan.id
        );
    }
}
