//! Behaviour that depends on the nodes' default timeouts, on virtual time.
#![cfg(feature = "enabled")]

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use http::{Method, StatusCode};
use proto::admin::ConfigureAutopilotRequest;
use proto::admin::autopilot_client::AutopilotClient;
use simulation::cluster::{Cluster, until};
use simulation::images::{Content, Image};
use simulation::plan::{Action, LinkFault, Plan, Role, Side, Spec};
use simulation::run::on_virtual_time;
use tokio::time::sleep;

const PATIENCE: Duration = Duration::from_secs(30);

fn holders(count: usize) -> Vec<Spec> {
    vec![Spec::default(); count]
}

/// Runs `test` on a formed cluster without autopilot, whose first machine leads.
fn on_cluster(
    machines: Vec<Spec>,
    settings: &[(&'static str, &str)],
    test: impl AsyncFnOnce(&Cluster) -> Result<()> + Send,
) -> Result<()> {
    let plan = Plan {
        machines,
        ..Plan::default()
    };
    let settings = Vec::from_iter(
        settings
            .iter()
            .map(|(key, value)| (*key, (*value).to_owned())),
    );
    on_virtual_time(plan.seed, async || {
        let cluster = Cluster::new(&plan, settings)?;
        cluster.form(&plan).await?;
        let operator = cluster.operator(0);
        AutopilotClient::new(operator.channel().await?)
            .configure(ConfigureAutopilotRequest::default())
            .await?;
        ensure!(operator.status().await?.leader_id == cluster.node_id(0));
        test(&cluster).await
    })
}

/// An image that every running node has served.
async fn pushed(cluster: &Cluster) -> Result<Image> {
    let mut rng = cluster.fork_rng();
    let layers = vec![Content::layer(&mut rng, true)];
    let image = Image::new(&mut rng, "team/app", layers, false);
    cluster.client(0).push(&image).await?;
    for machine in cluster.running() {
        cluster.client(machine).pull(&image).await?;
    }
    Ok(image)
}

/// Several pushes in a row, which outlast a leader's lease.
async fn keeps_writing(cluster: &Cluster, machine: usize) -> Result<()> {
    let push_three = || async {
        for _ in 0..3 {
            cluster
                .client(machine)
                .push(&Image::small(&mut cluster.fork_rng(), "team/app"))
                .await?;
        }
        anyhow::Ok(())
    };
    until(PATIENCE, push_three).await
}

async fn status(cluster: &Cluster, machine: usize, target: &str) -> Result<StatusCode> {
    Ok(cluster
        .client(machine)
        .ask(Method::GET, target)
        .await?
        .status())
}

async fn wait_for_status(
    cluster: &Cluster,
    machine: usize,
    target: &str,
    wanted: StatusCode,
) -> Result<()> {
    let has_status = || async {
        let status = status(cluster, machine, target).await?;
        ensure!(status == wanted, "{target} gives {status}");
        Ok(())
    };
    until(PATIENCE, has_status).await
}

async fn act(cluster: &Cluster, actions: &[Action]) -> Result<()> {
    for action in actions {
        cluster.act(action).await?;
    }
    Ok(())
}

#[test]
fn writes_go_on_behind_slow_links_of_the_leader() -> Result<()> {
    on_cluster(holders(3), &[], async |cluster| {
        for round_trip_ms in [130, 300, 2000] {
            cluster.delay(0, round_trip_ms);
            keeps_writing(cluster, 1)
                .await
                .with_context(|| format!("at {round_trip_ms} ms"))?;
        }
        Ok(())
    })
}

#[test]
fn a_leader_that_reaches_one_follower_is_replaced() -> Result<()> {
    on_cluster(holders(5), &[], async |cluster| {
        // Machine 1 is needed for a majority, and keeps hearing the old leader.
        let cuts =
            [2, 3, 4].map(|far| Action::Link(Side::Machine(0), Side::Machine(far), LinkFault::Cut));
        act(cluster, &cuts).await?;
        cluster.act(&Action::Kill(4)).await?;
        keeps_writing(cluster, 1).await
    })
}

#[test]
fn the_age_limit_holds_across_a_restart() -> Result<()> {
    let settings = [
        ("registry.read_level", "available"),
        ("registry.available_max_age_ms", "60000"),
    ];
    on_cluster(holders(3), &settings, async |cluster| {
        let target = format!("/v2/team/app/manifests/{}", pushed(cluster).await?.tag);
        // The confirmation is saved every five seconds.
        sleep(Duration::from_secs(12)).await;
        act(
            cluster,
            &[
                Action::Kill(1),
                Action::Kill(2),
                Action::Stop(0),
                Action::Start(0),
            ],
        )
        .await?;
        wait_for_status(cluster, 0, "/readyz?for=pull", StatusCode::OK).await?;
        let response = cluster.client(0).ask(Method::GET, &target).await?;
        ensure!(
            response.status() == StatusCode::OK && response.headers().contains_key("argosy-lag")
        );
        sleep(Duration::from_secs(60)).await;
        ensure!(status(cluster, 0, &target).await? == StatusCode::SERVICE_UNAVAILABLE);
        ensure!(status(cluster, 0, "/readyz?for=pull").await? == StatusCode::SERVICE_UNAVAILABLE);
        Ok(())
    })
}

#[test]
fn an_idle_node_has_its_offline_window_and_no_more() -> Result<()> {
    on_cluster(
        holders(3),
        &[("registry.read_level", "linearizable")],
        async |cluster| {
            let target = format!(
                "/v2/team/app/blobs/{}",
                pushed(cluster).await?.blobs[0].digest
            );
            sleep(Duration::from_secs(35)).await;
            act(cluster, &[Action::Kill(1), Action::Kill(2)]).await?;
            ensure!(status(cluster, 0, &target).await? == StatusCode::OK);
            sleep(Duration::from_secs(35)).await;
            ensure!(status(cluster, 0, &target).await? == StatusCode::SERVICE_UNAVAILABLE);
            Ok(())
        },
    )
}

#[test]
fn redirects_leave_an_edge_that_is_cut_off_from_the_leader() -> Result<()> {
    let edge = |region| Spec {
        region,
        role: Role::Edge,
        ..Spec::default()
    };
    on_cluster(
        vec![Spec::default(), edge(1), edge(2)],
        &[],
        async |cluster| {
            let target = format!(
                "/v2/team/app/blobs/{}",
                pushed(cluster).await?.blobs[0].digest
            );
            let gives = async |wanted: StatusCode| {
                let status = cluster
                    .client(2)
                    .asking_from(1)
                    .ask(Method::GET, &target)
                    .await?
                    .status();
                ensure!(status == wanted, "{status}");
                Ok(())
            };
            until(PATIENCE, || gives(StatusCode::TEMPORARY_REDIRECT)).await?;
            cluster
                .act(&Action::Link(
                    Side::Machine(0),
                    Side::Machine(1),
                    LinkFault::Cut,
                ))
                .await?;
            until(PATIENCE, || gives(StatusCode::OK)).await
        },
    )
}

#[test]
fn health_lists_the_jobs_of_collection_repair_and_consensus() -> Result<()> {
    on_cluster(holders(2), &[], async |cluster| {
        sleep(Duration::from_secs(15)).await;
        let jobs = cluster.operator(1).health().await?.jobs;
        let nodes = |name: &str| {
            jobs.iter()
                .filter(|job| job.name == name && job.state == "ok")
                .count()
        };
        let found = [
            "gc",
            "gc-sweep",
            "repair",
            "scrub",
            "rebalance",
            "log-purge",
        ]
        .map(nodes);
        ensure!(found == [1, 2, 2, 2, 2, 2], "{jobs:?}");
        Ok(())
    })
}

#[test]
fn health_fails_while_pushes_do_and_passes_again_without_traffic() -> Result<()> {
    on_cluster(holders(3), &[], async |cluster| {
        let reports_pushes =
            || async {
                let problems = cluster.operator(1).health().await?.problems;
                anyhow::Ok(problems.iter().any(|line| {
                    line.starts_with("pushes fail on node") && line.contains("free space")
                }))
            };
        for _ in 0..15 {
            ensure!(
                status(cluster, 0, "/v2/team/app/manifests/unknown").await?
                    == StatusCode::NOT_FOUND
            );
            sleep(Duration::from_secs(1)).await;
        }
        ensure!(cluster.operator(1).health().await?.healthy);
        act(cluster, &[Action::FillDisk(1), Action::FillDisk(2)]).await?;
        ensure!(keeps_writing(cluster, 0).await.is_err() && reports_pushes().await?);
        act(cluster, &[Action::FreeDisk(1), Action::FreeDisk(2)]).await?;
        sleep(Duration::from_secs(60)).await;
        ensure!(!reports_pushes().await?);
        Ok(())
    })
}

#[test]
fn a_new_leader_suspects_the_one_that_it_has_replaced() -> Result<()> {
    on_cluster(holders(3), &[], async |cluster| {
        let old = cluster.node_id(0);
        cluster.act(&Action::Kill(0)).await?;
        sleep(Duration::from_secs(45)).await;
        let mut suspects = Vec::new();
        for machine in [1, 2] {
            let members = cluster.operator(machine).status().await?.members;
            let silent = members.iter().filter(|member| member.silent_ms.is_some());
            suspects.extend(silent.map(|member| Some(member.id)));
        }
        ensure!(suspects == [old], "{suspects:?}");
        Ok(())
    })
}
