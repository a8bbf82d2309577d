//! `roster cluster evictions`: shows the status of self-preservation, which slows evictions when
//! many instances expire together. Also lets operators override it by allowing or suspending
//! evictions.

use roster_client::Call;
use roster_wire::query::ScopeParams;
use roster_wire::self_preservation::{
    AlarmView, EvictionOverrideBody, EvictionOverrideChanged, OverrideMode, PreservedScopeView,
    ScopeKind, SelfPreservationStatus, SelfPreservationView, SettingsView,
};

use crate::commands::target::Target;
use crate::show::escape::escaped;
use crate::show::output::{CommandError, confirm};
use crate::show::table::{Table, TableStyle, or_dash};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Evictions {
    #[command(subcommand)]
    what: Option<EvictionsCommand>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Subcommand)]
enum EvictionsCommand {
    /// Show whether the removal of expired instances is slowed down, forced to run at the normal
    /// rate, or suspended
    #[command(after_help = "Example: roster cluster evictions show")]
    Show(Target),
    /// Remove expired instances at the normal rate, even if many expire together
    ///
    /// Normally the cluster slows such a mass removal down (self-preservation), because a network
    /// failure may be the cause. This command turns that protection off for one hour, or until the
    /// time set with --expires. Use it when you know that the instances are really gone.
    #[command(
        after_help = "Example: roster cluster evictions allow --app pay --reason 'scaled down'"
    )]
    Allow(SetOverride),
    /// Keep instances registered even after their heartbeats have stopped
    ///
    /// These instances are shown in the state `suspect` and keep their shards. Lock holders and
    /// election leaders do not expire either. The suspension lasts until the time set with
    /// --expires, or until you run `roster cluster evictions clear`.
    #[command(
        after_help = "Example: roster cluster evictions suspend --reason 'network work' --expires 2h"
    )]
    Suspend(SetOverride),
    /// Undo `allow` or `suspend`, so that the cluster again decides automatically when to remove
    /// expired instances
    #[command(after_help = "Example: roster cluster evictions clear --app pay")]
    Clear(Clear),
}

#[derive(Debug, clap::Args)]
struct SetOverride {
    /// Affect only this app's instances [default: all apps]
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    /// Reason, shown to other operators
    #[arg(long, default_value = "", value_name = "TEXT", hide_default_value = true)]
    reason: String,
    /// Return to the normal behaviour after this duration (2h) or at this time
    /// (2026-11-21T20:00:00Z)
    #[arg(long, value_name = "DURATION|TIME")]
    expires: Option<String>,
    /// Do not ask before replacing `suspend` with `allow`, or the other way round
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Clear {
    /// Undo the `allow` or `suspend` that was set for this app. Without --app, only the
    /// cluster-wide `allow` or `suspend` is undone
    #[arg(long, value_name = "APP")]
    app: Option<String>,
    #[command(flatten)]
    target: Target,
}

impl Evictions {
    pub async fn run(self) -> Result<(), CommandError> {
        match self.what {
            None => show(&self.target).await,
            Some(EvictionsCommand::Show(target)) => show(&target).await,
            Some(EvictionsCommand::Allow(mut args)) => {
                // `allow` expires by default. If an operator forgot to clear it, the next network
                // failure could evict all instances.
                args.expires.get_or_insert_with(|| "1h".into());
                args.set_override(OverrideMode::Allow, "are evicted at the normal rate").await
            }
            Some(EvictionsCommand::Suspend(args)) => {
                args.set_override(OverrideMode::Suspend, "are not evicted").await
            }
            Some(EvictionsCommand::Clear(clear)) => clear.run().await,
        }
    }
}

/// Placeholder that the `roster cluster evictions` commands print with `-o name`. Other commands
/// print the name of the affected object, but these commands have no such object.
const EVICTIONS: &str = "evictions";

const PATH: &str = "/v1/cluster/evictions";

async fn show(target: &Target) -> Result<(), CommandError> {
    let call = Call::get(PATH.into());
    target.show(call, EVICTIONS, |status| status_text(&status, target.style())).await
}

fn status_text(status: &SelfPreservationStatus, style: TableStyle) -> String {
    let SettingsView {
        threshold_percent,
        app_threshold_percent,
        window,
        min_sessions,
        min_sessions_of_all,
        evict_within,
        eviction_rate,
    } = &status.settings;
    let SelfPreservationView { scopes, more, overrides, more_overrides } = &status.preserved_scopes;
    let mut text = if scopes.is_empty() {
        format!("not active; {} instances are suspect", status.suspect)
    } else {
        let mut table = Table::with(
            &["SCOPE", "ACTIVE SINCE", ">EXPIRED", ">OF", ">EVICTIONS PER MINUTE"],
            style,
        );
        for scope in scopes {
            let AlarmView { since, missing, of, .. } = &scope.alarm;
            let rate = format!("{:?}", scope.evictions_per_minute);
            table.row(&[&scope_text(scope), since, missing, of, &rate]);
        }
        let more = more_text(*more, "with fewer expired instances");
        format!(
            "active: evictions are slowed down; {} instances are suspect\n{}{more}",
            status.suspect,
            table.text()
        )
    };
    if !overrides.is_empty() {
        let mut table = Table::with(&["OVERRIDE", "SCOPE", "EXPIRES", "REASON"], style);
        for entry in overrides {
            let scope = entry.app.as_ref().map_or_else(|| "all".into(), |app| format!("app {app}"));
            table.row(&[&entry.mode.as_str(), &scope, &or_dash(entry.expires), &entry.reason]);
        }
        let more = more_text(*more_overrides, "overrides");
        text += &format!("\n\n{}{more}", table.text());
    }
    text + &format!(
        "\n\nself-preservation starts if either of these happens within {window}:\n\
         - more than {threshold_percent} % of all instances expire, and they belong to more than \
         {min_sessions_of_all} sessions\n\
         - more than {app_threshold_percent} % of an app's instances expire, and they belong to more \
         than {min_sessions} sessions\n\
         during self-preservation, evictions are spread over {evict_within}\n\
         at other times, up to {eviction_rate} instances are evicted per second"
    )
}

/// Returns an output line that says how many table entries were omitted, or an empty string if none
/// were.
fn more_text(count: usize, what: &str) -> String {
    match count {
        0 => String::new(),
        _ => format!("\nand {count} more {what}"),
    }
}

fn scope_text(PreservedScopeView { app, alarm, .. }: &PreservedScopeView) -> String {
    match (app, &alarm.node) {
        (Some(app), _) => format!("app {app}"),
        (None, Some(node)) => format!("instances served by node {node}"),
        (None, None) => alarm.scope.clone(),
    }
}

fn describe_scope(app: Option<&str>) -> String {
    app.map_or_else(
        || "all expired instances".into(),
        |app| format!("expired instances of app {}", escaped(app)),
    )
}

impl SetOverride {
    async fn set_override(self, mode: OverrideMode, what: &str) -> Result<(), CommandError> {
        if !self.yes {
            self.confirm_replacement(mode).await?;
        }
        let body = EvictionOverrideBody {
            scope: if self.app.is_some() { ScopeKind::App } else { ScopeKind::All },
            app: self.app.as_ref().map(Into::into),
            mode,
            reason: Some(self.reason.into()),
            expires: self.expires.map(Into::into),
        };
        let call = Call::put(PATH.into()).json(&body)?;
        let text = |EvictionOverrideChanged { revision, .. }| {
            format!("{} {what} as of revision {revision}", describe_scope(self.app.as_deref()))
        };
        self.target.send(call, EVICTIONS, text).await
    }

    /// Asks for confirmation if the scope has an override with the opposite mode.
    async fn confirm_replacement(&self, mode: OverrideMode) -> Result<(), CommandError> {
        let status: SelfPreservationStatus =
            self.target.client()?.send(Call::get(PATH.into())).await?.json()?;
        let mut overrides = status.preserved_scopes.overrides.iter();
        let Some(opposite) = overrides.find(|it| it.app == self.app && it.mode != mode) else {
            return Ok(());
        };
        let question = format!(
            "replace the override `{}` that was set at {} with the reason {:?}",
            opposite.mode.as_str(),
            opposite.since,
            opposite.reason
        );
        confirm(false, &question)
    }
}

impl Clear {
    async fn run(self) -> Result<(), CommandError> {
        let scope = self.app.is_some().then_some(ScopeKind::App);
        let params = ScopeParams { scope, app: self.app.as_ref().map(Into::into) };
        let call = Call::delete(PATH.into()).params(&params)?;
        let text = |_: EvictionOverrideChanged| {
            format!("override for {} removed", describe_scope(self.app.as_deref()))
        };
        self.target.send(call, EVICTIONS, text).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn active_scopes_and_overrides_are_shown() {
        let status = json!({
            "settings": {"threshold_percent": 25, "app_threshold_percent": 50, "window": "1m", "min_sessions": 10,
                         "min_sessions_of_all": 30, "evict_within": "15m", "eviction_rate": 10_000},
            "scopes": [{"scope": "app", "app": "pay", "since": "2026-11-21T20:36:19.350Z",
                        "missing": 900, "of": 1_000, "evictions_per_minute": 60.0, "revision": 7}],
            "overrides": [{"scope": "all", "mode": "suspend", "reason": "network work",
                           "since": "2026-11-21T20:36:19.350Z", "expires": null, "revision": 9}],
            "more": 17, "more_overrides": 3, "suspect": 880, "revision": 9,
        });
        let text =
            status_text(&serde_json::from_value(status).expect("a status"), TableStyle::default());
        let parts = [
            "880 instances are suspect",
            "app pay",
            "900",
            "60.0",
            "and 17 more with fewer expired instances",
            "suspend",
            "network work",
            "and 3 more overrides",
        ];
        for part in parts {
            assert!(text.contains(part), "{part:?} is missing in\n{text}");
        }
    }
}
