//! The file with the services of a host, in TOML. `deploy/agent.toml` is an example.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::process::geteuid;
use serde::Deserialize;
use toml::Spanned;

use crate::{AgentError, Service};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    service: Vec<Spanned<Service>>,
}

/// Reads the services in a file.
///
/// # Errors
/// `FILE:LINE: PROBLEM`, or why the file cannot be read or trusted.
pub fn read(path: &Path) -> Result<Vec<Service>, AgentError> {
    let read = |mut file: fs::File| Ok((file.metadata()?, io::read_to_string(&mut file)?));
    let (metadata, text) =
        fs::File::open(path).and_then(read).map_err(|e| AgentError::io("read", path, e))?;
    let services = parse(&text).map_err(|(offset, problem)| {
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        AgentError::InFile { path: path.into(), line, problem }
    })?;
    let is_trusted =
        [0, geteuid().as_raw()].contains(&metadata.uid()) && metadata.mode() & 0o002 == 0;
    if !is_trusted && services.iter().any(Service::runs_commands) {
        return Err(AgentError::Untrusted { path: path.into() });
    }
    Ok(services)
}

/// Fails with the offset of the problem in bytes, and its text.
fn parse(text: &str) -> Result<Vec<Service>, (usize, String)> {
    let file: File = toml::from_str(text)
        .map_err(|e| (e.span().unwrap_or_default().start, e.message().to_owned()))?;
    let (mut ids, mut check_ids) = (BTreeSet::new(), BTreeSet::new());
    let mut validate = |service: &Service| {
        service.validate()?;
        if !ids.insert(service.id().to_owned()) {
            return Err(format!(
                "an earlier service has the id {:?}; set another `id`",
                service.id()
            ));
        }
        let taken = service.named_checks().find(|(id, _)| !check_ids.insert(id.clone()));
        taken.map_or(Ok(()), |(id, _)| Err(format!("an earlier check has the id {id:?}")))
    };
    for service in &file.service {
        validate(service.get_ref()).map_err(|problem| (service.span().start, problem))?;
    }
    Ok(file.service.into_iter().map(Spanned::into_inner).collect())
}
