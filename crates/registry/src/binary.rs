//! The version of this program, and the error for data that only another version can read
//! (invariant S24, docs/internals/formats.md).

use std::fmt;

use roster_probes::cluster_version;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::command::CLUSTER_VERSION;

/// A build of Roster. Files name the one that wrote them, in this form for ever.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binary {
    pub version: SmolStr,
    /// See [`CLUSTER_VERSION`].
    pub cluster_version: u32,
}

impl Binary {
    /// Returns the running one. A simulation may give a node a higher level than [`CLUSTER_VERSION`].
    pub fn this() -> Self {
        Self {
            version: SmolStr::new_static(env!("CARGO_PKG_VERSION")),
            cluster_version: cluster_version!(CLUSTER_VERSION),
        }
    }

    /// Compares the levels, and then the numbers of the versions.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        let numbers = |of: &Self| -> Vec<u32> {
            let version = of.version.split(['.', '-']).map_while(|part| part.parse().ok());
            [of.cluster_version].into_iter().chain(version).collect()
        };
        numbers(self) > numbers(other)
    }
}

impl fmt::Display for Binary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Roster {} (level {})", self.version, self.cluster_version)
    }
}

/// Checks that this binary can be a member of a cluster of this `cluster_version`.
pub fn ensure_cluster_version(cluster_version: u32) -> Result<(), String> {
    if cluster_version > Binary::this().cluster_version {
        return Err(format!("the cluster has level {cluster_version}"));
    }
    Ok(())
}

/// Data that matches its checksums, and that this binary cannot read. It is not damaged, so it must
/// be left as it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct OtherVersion {
    /// The file or the log entry.
    pub data: String,
    pub why: String,
    pub writer: Option<Binary>,
}

impl OtherVersion {
    pub fn new(data: impl ToString, why: impl ToString) -> Self {
        Self { data: data.to_string(), why: why.to_string(), writer: None }
    }

    /// Names the writer, unless it is known already.
    pub fn written_by(self, writer: Option<Binary>) -> Self {
        Self { writer: self.writer.or(writer), ..self }
    }
}

impl fmt::Display for OtherVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { data, why, writer } = self;
        let this = Binary::this();
        let writer = writer.as_ref().filter(|writer| **writer != this);
        let writer = writer.map_or("another version".into(), Binary::to_string);
        write!(
            f,
            "{data} is intact, but {writer} wrote it, and this is {this}, which cannot read it: \
             {why}. It was left as it is: use the version that wrote it \
             (/usr/share/doc/roster/docs/operating/upgrades.md, \"Data of another version\")"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binaries_are_ordered_by_level_and_then_by_the_numbers_of_their_versions() {
        let all = [("0.9.0", 1), ("0.10.0", 1), ("0.10.1-rc.1", 1), ("0.2.0", 2)];
        let all = all
            .map(|(version, cluster_version)| Binary { version: version.into(), cluster_version });
        for (at, one) in all.iter().enumerate() {
            for (other_at, other) in all.iter().enumerate() {
                assert_eq!(one.is_newer_than(other), at > other_at, "{one} and {other}");
            }
        }
    }
}
