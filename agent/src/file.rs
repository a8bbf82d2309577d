//! The file with the services of a host, in TOML. `deploy/agent.toml` is an example.

use std::collections::BTreeSet;
use std::path::Path;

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
/// `FILE:LINE: PROBLEM`, or why the file cannot be read.
pub fn read(path: &Path) -> Result<Vec<Service>, AgentError> {
    let text = std::fs::read_to_string(path).map_err(|e| AgentError::io("read", path, e))?;
    parse(&text).map_err(|(offset, problem)| {
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        AgentError::InFile { path: path.into(), line, problem }
    })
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
