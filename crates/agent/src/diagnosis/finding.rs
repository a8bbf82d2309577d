//! The result of a check, as the agent sends it to the command line.

use serde::{Deserialize, Serialize};

/// The [subject](Finding::subject) of the cluster's alarms.
pub const CLUSTER: &str = "cluster";

/// The result of one check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Finding {
    pub severity: Severity,
    /// What was checked, such as `token`, a node's address or an instance's id.
    pub subject: String,
    /// What was found and, unless that is fine, what to do.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Problem,
    /// Something will stop working, or may be unintended.
    Warning,
    Ok,
}

impl Finding {
    pub(super) fn ok(subject: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { severity: Severity::Ok, subject: subject.into(), detail: detail.into() }
    }

    pub(super) fn warning(subject: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::ok(subject, detail) }
    }

    pub(super) fn problem(subject: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { severity: Severity::Problem, ..Self::ok(subject, detail) }
    }
}
