//! Identifies the version of this binary. Also defines the error that is returned when reading data
//! requires a different version of Roster. See invariant S24 and docs/internals/formats.md.

use std::fmt;

use roster_probes::cluster_version;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::command::CLUSTER_VERSION;

/// Identifies a build of Roster. Data files record which build wrote them, so the encoding of this
/// struct must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binary {
    pub version: SmolStr,
    /// See [`CLUSTER_VERSION`].
    pub cluster_version: u32,
}

impl Binary {
    /// Returns the release number of the running binary and the cluster version (data format
    /// version) that it supports. The cluster version is normally [`CLUSTER_VERSION`], but may be
    /// higher in a simulation.
    pub fn this() -> Self {
        Self {
            version: SmolStr::new_static(env!("CARGO_PKG_VERSION")),
            cluster_version: cluster_version!(CLUSTER_VERSION),
        }
    }

    /// Returns whether this build is newer than `other`, comparing first the cluster versions and
    /// then the release numbers.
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
        write!(f, "Roster {} (cluster version {})", self.version, self.cluster_version)
    }
}

/// The error for a cluster version that is newer than this binary supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster version is {0}")]
pub struct UnsupportedClusterVersion(pub u32);

/// Checks that this binary is new enough to be a member of a cluster at `cluster_version`.
pub fn ensure_cluster_version(cluster_version: u32) -> Result<(), UnsupportedClusterVersion> {
    if cluster_version > Binary::this().cluster_version {
        return Err(UnsupportedClusterVersion(cluster_version));
    }
    Ok(())
}

/// The error for data that passes its checksums but that this binary cannot read, because another
/// version wrote it. The data is not damaged, so it must not be modified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct OtherVersion {
    /// The name of the file or log entry that could not be read.
    pub data: String,
    pub why: String,
    pub writer: Option<Binary>,
}

impl OtherVersion {
    pub fn new(data: impl ToString, why: impl ToString) -> Self {
        Self { data: data.to_string(), why: why.to_string(), writer: None }
    }

    /// Records which build wrote the data, unless that is already set.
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
            "{data} was written by {writer}. This binary is {this}, which cannot read that data: \
             {why}. The data is intact and was left unchanged; use the version that wrote it \
             (/usr/share/doc/roster/docs/operating/upgrades.md, \"Data of another version\")"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binaries_are_ordered_by_cluster_version_and_then_by_release_number() {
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
