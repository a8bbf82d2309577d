//! Name watches: watches whose set of app names can change while they are open. Agents fill their
//! caches from them.
//!
//! A name matches every app that has this name in any letter case, including apps that do not exist
//! yet. The node responds to the request that opens the watch, and to each later change of the
//! names, with an initial state for the added names.

use roster_types::names::AppName;
use serde::{Deserialize, Serialize};

use crate::scalar::{Integer, null_as_default};

#[cfg(feature = "openapi")]
use crate::schemas::Name;

/// Maximum number of names in one watch.
pub const NAMES_MAX: usize = 12_000;

/// The request that opens a name watch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NameWatchBody {
    /// The number of this request. It must be higher than the numbers that the subscriber has used
    /// for earlier watches and their changes.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub sequence: Integer<u64>,
    /// The names whose initial state the node should send.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub add: Vec<AppName>,
    /// The names that the subscriber has loaded from an earlier watch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resume: Option<ResumeBody>,
}

/// The point at which an earlier name watch ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResumeBody {
    /// The revision up to which the subscriber has all changes to `names`.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub from: Integer<u64>,
    /// The `fingerprint` of the last initial state that the subscriber received.
    pub fingerprint: String,
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Name>))]
    pub names: Vec<AppName>,
}

/// A change to the names of an open watch. A change without names is a read barrier: when its
/// initial state arrives, the watch has delivered all writes that preceded the request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NameChangeBody {
    /// The number of the watch's previous request, plus 1. Send a change only after the initial
    /// state for the previous request has arrived.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub sequence: Integer<u64>,
    /// The names to add, or to load again. This also applies to a name that is in `remove`.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub add: Vec<AppName>,
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<Name>>))]
    pub remove: Vec<AppName>,
}

/// The description of an initial state in a name watch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamesView {
    /// The number of the last request that the node has applied to this watch.
    pub sequence: u64,
    /// True if the initial state covers all names of the watch, instead of only the added ones.
    /// This happens if the node cannot send the changes that the subscriber is missing.
    pub reloaded: bool,
    /// The names, in lower case, for which the token may not find out whether an app exists.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub denied: Vec<AppName>,
    /// Present if the request has added none of its names, because the watch would exceed its limit
    /// of names or the token's quota of watches. Says which. The other names are still watched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected: Option<String>,
    /// An opaque value that identifies the cluster and the token's grants. A watch can resume only
    /// if both are unchanged.
    pub fingerprint: String,
    /// The name of the cluster's datacenter.
    pub datacenter: String,
}
