//! Targets in the format of Prometheus' HTTP service discovery.

use std::borrow::Cow;
use std::collections::BTreeMap;

use roster_wire::scalar::Text;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

use crate::discovery::{Endpoint, Member};

/// An instance, represented as a Prometheus target group. Do not add fields: Prometheus rejects the
/// whole response if a group has any field other than `targets` and `labels`.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "targets": ["10.0.0.1:8080"], "labels": {"__meta_roster_app": "pay", "__meta_roster_id": "a"},
}))))]
pub(crate) struct TargetGroup<'a> {
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    targets: [Text<Endpoint<'a>>; 1],
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    labels: Labels<'a>,
}

impl<'a> From<Member<'a>> for TargetGroup<'a> {
    fn from(member: Member<'a>) -> Self {
        Self { targets: [Text(member.endpoint)], labels: Labels(member) }
    }
}

/// The labels of a target. All values must be strings, or Prometheus rejects the whole target list.
struct Labels<'a>(Member<'a>);

impl Serialize for Labels<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Member { app, id, instance, state, endpoint } = self.0;
        let profile = &instance.profile;
        let mut labels = serializer.serialize_map(None)?;
        for (name, value) in [
            ("__meta_roster_app", app.as_str()),
            ("__meta_roster_id", id.as_str()),
            ("__meta_roster_ip", endpoint.host),
            ("__meta_roster_port", itoa::Buffer::new().format(endpoint.port)),
            ("__meta_roster_hostname", profile.hostname()),
            ("__meta_roster_version", profile.version()),
            ("__meta_roster_zone", profile.zone()),
            ("__meta_roster_state", state.as_str()),
        ] {
            labels.serialize_entry(name, value)?;
        }
        if !profile.tags().is_empty() {
            // As for Consul, add a comma at each end, so that a relabelling rule can match a tag in
            // any position.
            let tags = format_args!(",{},", profile.tags().join(","));
            labels.serialize_entry("__meta_roster_tags", &tags)?;
        }
        // Several metadata keys can map to the same label name. Collecting them into a map removes
        // the duplicates.
        let metadata: BTreeMap<_, _> =
            profile.metadata().map(|(key, value)| (label_part(key), value)).collect();
        for (key, value) in metadata {
            let name = format_args!("__meta_roster_metadata_{key}");
            labels.serialize_entry(&name, value)?;
        }
        labels.end()
    }
}

/// Replaces the characters that Prometheus 2 does not allow in label names. A single invalid
/// character would make Prometheus reject the whole target list.
fn label_part(key: &str) -> Cow<'_, str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if key.chars().all(is_allowed) {
        key.into()
    } else {
        key.chars().map(|c| if is_allowed(c) { c } else { '_' }).collect()
    }
}
