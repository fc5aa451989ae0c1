//! `clusterctl repo readme`.

use std::path::Path;

use proto::admin::{ReadmeRequest, SetReadmeRequest};
use serde_json::json;

use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::small_files::read_text;

pub(super) async fn set(
    endpoints: &Endpoints,
    format: Format,
    repository: String,
    file: &Path,
) -> Result<(), CommandError> {
    if repository.contains([':', '@']) {
        let problem =
            "--file sets the README of a whole repository, so leave out the tag or digest";
        return Err(CommandError::Usage(problem.to_owned()));
    }
    let readme = read_text(Some(file))?;
    let done = if readme.trim().is_empty() {
        "removed the README"
    } else {
        "saved the README"
    };
    let wanted = request(SetReadmeRequest { repository, readme });
    let change = client::images(endpoints).await?.set_readme(wanted).await?;
    super::access::report(format, change, done);
    Ok(())
}

pub(super) async fn print(
    endpoints: &Endpoints,
    format: Format,
    name: &str,
    wants_values: bool,
) -> Result<(), CommandError> {
    let image = oci::TypedImage::parse(name);
    let (repository, reference) = (image.name(), image.digest.or(image.tag).unwrap_or_default());
    if wants_values && reference.is_empty() {
        return Err(CommandError::Usage(
            "--values needs a chart, as REPOSITORY:VERSION".to_owned(),
        ));
    }
    let wanted = request(ReadmeRequest {
        repository,
        reference: reference.clone(),
    });
    let reply = client::images(endpoints)
        .await?
        .get_readme(wanted)
        .await?
        .into_inner();
    output::notes(&reply.notes);
    if format == Format::Json {
        println!("{:#}", json!(reply));
        return Ok(());
    }
    let (text, file) = if wants_values {
        (reply.values, "values.yaml")
    } else {
        (reply.readme, "README")
    };
    if text.is_empty() {
        let hint = if reference.is_empty() {
            "; set one with --file, or give the tag of a chart or a model"
        } else {
            ""
        };
        return Err(CommandError::Refused(format!(
            "there is no {file} to show for {name}{hint}"
        )));
    }
    for line in text.lines() {
        println!(
            "{}",
            Vec::from_iter(line.split('\t').map(output::printable)).join("\t")
        );
    }
    Ok(())
}
