//! Health checks: their definitions, and the tasks that run them and apply their thresholds.

mod command;
mod definition;
mod explain;
mod grpc;
mod http;
mod resolver;
pub(crate) mod tls;
mod transport;

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_client::{CheckResult, CheckStatus, Health, HealthStatus};
use roster_registry::duration::Span;
use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use roster_registry::names::InstanceId;
use roster_world::wall_ms;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

pub use definition::Check;
use definition::{Outcome, Pass, TIMEOUT};
pub(crate) use resolver::Resolver;
use transport::Address;

use crate::error::ValidationError;

const INTERVAL: Duration = Duration::from_secs(5);
const UNHEALTHY_AFTER: u32 = 2;

/// The default jitter, as a fraction of the health check interval (10 means one tenth).
const JITTER_PARTS: u32 = 10;

/// The allowed range for a check's interval, timeout and TTL.
const TIMES: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(366 * 24 * 60 * 60);

/// Maximum interval for a new check that has not passed yet. It applies for [`STARTING_TIME`].
const STARTING_INTERVAL: Duration = Duration::from_secs(1);
const STARTING_TIME: Duration = Duration::from_secs(60);

/// Extra time for which a passing health check stays valid after the agent has restarted or was
/// frozen. This is needed because services cannot report their health while the agent is down. The
/// timestamps saved on disk can also be a few seconds old.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// A timer that fires later than this shows that the agent was frozen.
const TIMER_DELAY_MAX: Duration = Duration::from_millis(250);

/// How often per TTL a check that waits for a report looks whether the agent was frozen.
const TICKS_PER_TTL: u32 = 4;

/// Time after a freeze in which a report may be an old one that has waited in a socket.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

/// Maximum age of a probe's pass with which a service is registered in a new session.
const PASS_AGE_MAX: Duration = Duration::from_secs(1);

/// Deserializes and validates a list of checks. Validation runs inside a serde visitor, because
/// only errors raised there carry a position in the file.
pub(crate) fn valid<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Check>, D::Error> {
    Ok(Vec::<ValidatedCheck>::deserialize(deserializer)?
        .into_iter()
        .map(|ValidatedCheck(check)| check)
        .collect())
}

struct ValidatedCheck(Check);

impl<'de> Deserialize<'de> for ValidatedCheck {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Validator)
    }
}

struct Validator;

impl<'de> Visitor<'de> for Validator {
    type Value = ValidatedCheck;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a check")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<ValidatedCheck, A::Error> {
        let check = Check::deserialize(MapAccessDeserializer::new(fields))?;
        check.validate().map(|()| ValidatedCheck(check)).map_err(A::Error::custom)
    }
}

enum Kind {
    Probe(Probe),
    Ttl(Duration),
}

enum Probe {
    Http(Box<http::Probe>),
    Tcp(Address),
    Grpc(grpc::Probe),
    Command { command: Vec<String>, warnings: bool },
}

impl Check {
    pub(crate) fn validate(&self) -> Result<(), ValidationError> {
        self.kind()?;
        let jitter = self.jitter.filter(|Span(jitter)| jitter > TIMES.end());
        let times = [
            ("interval", self.interval),
            ("timeout", self.timeout),
            ("ttl", self.ttl),
            ("jitter", jitter),
        ];
        if let Some((field, _)) =
            times.iter().find(|(_, it)| it.is_some_and(|it| !TIMES.contains(&it.0)))
        {
            return Err(format!("the {field} of a check must be from 10ms to a year").into());
        }
        if let Some(Err(why)) = self.id.as_deref().map(InstanceId::check) {
            return Err(format!("the id of a check {why}").into());
        }
        if [self.healthy_after, self.unhealthy_after].contains(&Some(0)) {
            return Err("healthy_after and unhealthy_after must be at least 1".into());
        }
        if self.http.is_none() && (self.contains.is_some() || !self.status.is_empty()) {
            return Err("`status` and `contains` are valid only for HTTP checks".into());
        }
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err("a client certificate needs both cert_file and key_file".into());
        }
        if self.ca_file.is_some() && self.tls_skip_verify {
            return Err("ca_file has no effect with tls_skip_verify; remove one of them".into());
        }
        if self.names_files() && self.http.is_none() && !self.tls {
            return Err(
                "ca_file, cert_file and key_file are valid only if `http` is set or `tls` is true"
                    .into(),
            );
        }
        Ok(())
    }

    /// Returns whether the check runs a command or reads a file with the agent's privileges.
    pub(crate) fn is_privileged(&self) -> bool {
        !self.command.is_empty() || self.names_files()
    }

    /// Returns how the check is run, in the words that Consul uses.
    fn kind_name(&self) -> &'static str {
        match self {
            Self { http: Some(_), .. } => "http",
            Self { tcp: Some(_), .. } => "tcp",
            Self { grpc: Some(_), .. } => "grpc",
            Self { ttl: Some(_), .. } => "ttl",
            _ => "script",
        }
    }

    fn names_files(&self) -> bool {
        self.ca_file.is_some() || self.cert_file.is_some() || self.key_file.is_some()
    }

    fn kind(&self) -> Result<Kind, ValidationError> {
        let probe = match (&self.http, &self.tcp, &self.grpc, &self.command[..], self.ttl) {
            (Some(url), None, None, [], None) => {
                Probe::Http(Box::new(http::Probe::new(url, self)?))
            }
            (None, Some(address), None, [], None) => Probe::Tcp(Address::parse(address, self)?),
            (None, None, Some(target), [], None) => Probe::Grpc(grpc::Probe::new(target, self)?),
            (None, None, None, [_, ..], None) => {
                Probe::Command { command: self.command.clone(), warnings: self.warnings }
            }
            (None, None, None, [], Some(Span(ttl))) => return Ok(Kind::Ttl(ttl)),
            _ => return Err("a check needs exactly one of http, tcp, grpc, command and ttl".into()),
        };
        Ok(Kind::Probe(probe))
    }
}

impl Probe {
    /// Runs the check once. The resulting message starts with the target that was checked.
    async fn run(&self, limit: Duration, resolver: &Resolver) -> Outcome {
        let mut if_late = Err(format!("no response within {}", String::from(Span(limit))));
        let run = async {
            match self {
                Self::Http(probe) => probe.run(resolver, &mut if_late).await,
                Self::Tcp(address) => {
                    address.connect(resolver, &[]).await.map(|_| "connected".to_owned().into())
                }
                Self::Grpc(probe) => probe.run(resolver).await,
                Self::Command { command, warnings } => command::run(command, *warnings).await,
            }
        };
        let outcome = timeout(limit, run).await.unwrap_or(if_late);
        let label = |message: String| match self {
            Self::Http(probe) => format!("{probe}: {message}"),
            Self::Tcp(address) => format!("TCP {address}: {message}"),
            Self::Grpc(probe) => format!("gRPC {probe}: {message}"),
            Self::Command { command, .. } => format!("{}: {message}", command[0]),
        };
        outcome.map(|pass| pass.map(label)).map_err(label)
    }
}

/// Converts a string to a single line that fits into an instance's health detail.
pub(crate) fn short(text: &str) -> String {
    let text = text.trim();
    let text = &text[..text.floor_char_boundary(HEALTH_DETAIL_BYTES_MAX)];
    text.replace(char::is_control, " ")
}

/// State shared by all checks of an agent.
pub(crate) struct Context {
    /// Notified whenever the result of a check changes.
    pub changed: Arc<Notify>,
    pub resolver: Resolver,
}

/// A running check. Dropping it stops the check.
pub(crate) struct Monitor {
    pub check: Check,
    verdict: Arc<Verdict>,
    _task: AbortOnDropHandle<()>,
}

/// The status of a check after its pass and failure thresholds have been applied.
struct Verdict {
    /// The id of the check, for logging.
    id: String,
    state: Mutex<CheckState>,
    /// Notified when the service reports its status, which restarts the TTL.
    reported: Notify,
    /// Notified to end the pause before the next run of a probe.
    run_now: Notify,
    context: Arc<Context>,
}

#[derive(Clone)]
struct CheckState {
    health: Health,
    /// Whether the last pass was a warning. Only set while `health` is healthy.
    is_warning: bool,
    /// When the check last switched between healthy and not healthy.
    since: Instant,
    /// Number of consecutive results that contradict `health`.
    streak: u32,
    /// The time of the last result, in Unix milliseconds.
    at_ms: u64,
    /// Whether `health` may be outdated, so that it must neither put the instance into service nor
    /// take it out until the check has a new result.
    is_unconfirmed: bool,
    /// Until this time, a pass confirms nothing; see [`BACKLOG_TIME`].
    backlog_until: Instant,
}

/// The last result of a check, persisted across agent restarts.
#[derive(Serialize, Deserialize)]
pub(crate) struct LastResult {
    health: Health,
    #[serde(default)]
    is_warning: bool,
    at_ms: u64,
}

impl CheckState {
    fn new(LastResult { health, is_warning, at_ms }: LastResult) -> Self {
        let now = Instant::now();
        Self {
            health,
            is_warning,
            since: now,
            streak: 0,
            at_ms,
            is_unconfirmed: false,
            backlog_until: now,
        }
    }
}

impl LastResult {
    /// Returns the result of a check that has not run yet.
    fn initial(check: &Check) -> Self {
        if !check.starts_healthy {
            return Self::starting();
        }
        Self { health: Health::default(), is_warning: check.starts_with_warning, at_ms: wall_ms() }
    }

    fn starting() -> Self {
        Self {
            health: Health::new(HealthStatus::Starting, ""),
            is_warning: false,
            at_ms: wall_ms(),
        }
    }
}

impl Monitor {
    /// Starts a health check when a service is registered. `before` is the service's previous
    /// check, if any. Its result stays in effect until the new check produces a result.
    ///
    /// The timer that measures how long the check has been failing is reset, because the new
    /// registration shows that the service is alive.
    pub fn replacing(
        before: Option<Self>,
        id: &str,
        check: &Check,
        context: &Arc<Context>,
    ) -> Self {
        before.iter().for_each(|it| it.verdict.state.lock().since = Instant::now());
        let state = match before {
            Some(before) if (Check { id: check.id.clone(), ..before.check.clone() }) == *check => {
                return before;
            }
            Some(before) => before.verdict.state.lock().clone(),
            None => CheckState::new(LastResult::initial(check)),
        };
        Self::start(id, check, state, Duration::MAX, context)
    }

    /// Starts a check with no previous result, and runs it immediately.
    pub fn probing_now(id: &str, check: &Check, context: &Arc<Context>) -> Self {
        let state = CheckState::new(LastResult::starting());
        Self::start(id, check, state, Duration::ZERO, context)
    }

    /// Resumes a check after the agent has restarted. `last` is the result saved before the
    /// restart, if any. If that result was a pass and has expired, it is discarded.
    ///
    /// The previous agent may have published a newer result than it saved, so the result is
    /// unconfirmed. Only reports for TTL checks are saved before they are acknowledged.
    pub fn resuming(
        last: Option<LastResult>,
        id: &str,
        check: &Check,
        context: &Arc<Context>,
    ) -> Self {
        let mut last = last.unwrap_or_else(|| LastResult::initial(check));
        let counts_for =
            check.ttl.or(check.interval).map_or(INTERVAL, |Span(it)| it) + RESTART_GRACE;
        let mut left =
            counts_for.saturating_sub(Duration::from_millis(wall_ms().saturating_sub(last.at_ms)));
        if last.health.status == HealthStatus::Healthy && left.is_zero() {
            last = LastResult { at_ms: last.at_ms, ..LastResult::starting() };
            // The wall clock may have jumped, so the service gets time for another report.
            left = check.ttl.map_or(left, |Span(ttl)| ttl);
        }
        let is_unconfirmed = check.ttl.is_none() || last.health.status == HealthStatus::Starting;
        let state = CheckState { is_unconfirmed, ..CheckState::new(last) };
        Self::start(id, check, state, left, context)
    }

    /// Spawns a task that runs a health check. The first run starts no later than `within` from
    /// now. For a TTL check, `within` instead limits how long the task waits for the first status
    /// report.
    fn start(
        id: &str,
        check: &Check,
        state: CheckState,
        within: Duration,
        context: &Arc<Context>,
    ) -> Self {
        let verdict = Verdict {
            id: id.into(),
            state: Mutex::new(state),
            reported: Notify::new(),
            run_now: Notify::new(),
            context: context.clone(),
        };
        let verdict = Arc::new(verdict);
        let task = tokio::spawn(verdict.clone().run(check.clone(), within));
        Self { check: check.clone(), verdict, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns whether the agent runs this check itself, which is true for all but TTL checks.
    pub fn is_probe(&self) -> bool {
        self.check.ttl.is_none()
    }

    pub fn last_result(&self) -> LastResult {
        let state = self.verdict.state.lock();
        LastResult {
            health: state.health.clone(),
            is_warning: state.is_warning,
            at_ms: state.at_ms,
        }
    }

    /// Returns the check's current result. `service` is the name of its service, or `None` for a
    /// check of the host.
    pub fn reading(&self, id: &str, service: Option<&str>) -> Reading {
        let state = self.verdict.state.lock();
        let status = match state.health.status {
            HealthStatus::Healthy if state.is_warning => CheckStatus::Warning,
            HealthStatus::Healthy => CheckStatus::Passing,
            _ => CheckStatus::Critical,
        };
        let default_name =
            || service.map_or_else(|| id.into(), |name| format!("Service '{name}' check"));
        let result = CheckResult {
            id: id.into(),
            name: short(&self.check.name.clone().unwrap_or_else(default_name)).into(),
            kind: self.check.kind_name().into(),
            status,
            notes: short(&self.check.notes).into(),
            output: state.health.detail.clone(),
            is_of_host: service.is_none(),
        };
        let label = self.check.name.as_deref().unwrap_or(id).into();
        Reading { result, label, is_starting: state.health.status == HealthStatus::Starting }
    }

    pub fn is_unconfirmed(&self) -> bool {
        self.verdict.state.lock().is_unconfirmed
    }

    /// Marks a pass as unconfirmed if it is old. A probe with an unconfirmed result runs at once.
    pub fn confirm_if_old(&self) {
        let mut state = self.verdict.state.lock();
        let age = Duration::from_millis(wall_ms().saturating_sub(state.at_ms));
        let age_max = self.check.ttl.map_or(PASS_AGE_MAX, |Span(ttl)| ttl);
        state.is_unconfirmed |= state.health.status == HealthStatus::Healthy && age > age_max;
        if state.is_unconfirmed {
            self.verdict.run_now.notify_waiters();
        }
    }

    /// Returns when the check stopped being healthy, or `None` if it is healthy.
    pub fn failing_since(&self) -> Option<Instant> {
        let state = self.verdict.state.lock();
        (state.health.status != HealthStatus::Healthy).then_some(state.since)
    }

    /// Records the status that a service reported for its TTL check. Returns whether that status is
    /// new.
    pub fn report(&self, status: CheckStatus, detail: &str) -> bool {
        let health = if status == CheckStatus::Critical {
            HealthStatus::Unhealthy
        } else {
            HealthStatus::Healthy
        };
        let is_warning = status == CheckStatus::Warning;
        let before = self.last_result();
        self.verdict.set(health, is_warning, detail);
        self.verdict.reported.notify_one();
        before.health.status != health || before.is_warning != is_warning
    }

    /// Restarts the TTL of a check that is not critical, as if its last report had come again.
    pub fn renew(&self) {
        let LastResult { health, is_warning, .. } = self.last_result();
        if !self.is_probe() && health.status == HealthStatus::Healthy {
            self.verdict.set(health.status, is_warning, &health.detail);
            self.verdict.reported.notify_one();
        }
    }
}

/// The result of a check at one moment.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Reading {
    pub result: CheckResult,
    /// The name under which the check appears in an instance's health detail.
    pub label: String,
    /// True if the check is critical because it has never passed.
    pub is_starting: bool,
}

impl Verdict {
    async fn run(self: Arc<Self>, check: Check, mut within: Duration) {
        match check.kind() {
            Ok(Kind::Probe(probe)) => self.probe(&probe, &check, within).await,
            Ok(Kind::Ttl(ttl)) => loop {
                let limit = ttl.min(std::mem::replace(&mut within, ttl));
                if !self.wait_for_report(limit, ttl).await {
                    let detail = format!("no report within {}", String::from(Span(ttl)));
                    self.set(HealthStatus::Unhealthy, false, &detail);
                    self.reported.notified().await;
                }
            },
            Err(why) => self.set(HealthStatus::Unhealthy, false, &why.message),
        }
    }

    /// Waits up to `limit` for a report, and returns whether there was one. A frozen agent accepts
    /// no reports, so after a freeze the service gets time for another one.
    async fn wait_for_report(&self, limit: Duration, ttl: Duration) -> bool {
        let expiry = Instant::now() + limit;
        let mut extended = None;
        loop {
            let deadline = extended.unwrap_or(expiry);
            let now = Instant::now();
            if deadline <= now {
                return false;
            }
            let tick = deadline.min(now + ttl / TICKS_PER_TTL);
            let has_report = timeout_at(tick, self.reported.notified()).await.is_ok();
            if tick.elapsed() > TIMER_DELAY_MAX {
                let now = Instant::now();
                tracing::debug!(check = self.id, "the agent was frozen; waiting for a new report");
                extended.get_or_insert(expiry.max(now + ttl.min(RESTART_GRACE)));
                if expiry <= now {
                    let mut state = self.state.lock();
                    state.is_unconfirmed = state.health.status == HealthStatus::Healthy;
                    state.backlog_until = now + BACKLOG_TIME;
                    self.context.changed.notify_one();
                }
            }
            if has_report {
                return true;
            }
        }
    }

    async fn probe(&self, probe: &Probe, check: &Check, within: Duration) {
        let or = |given: Option<Span>, default| given.map_or(default, |Span(given)| given);
        let interval = or(check.interval, INTERVAL);
        let limit = or(check.timeout, TIMEOUT);
        let jitter = or(check.jitter, interval / JITTER_PARTS);
        let first = Instant::now();
        // Checks from the same file start at the same time, so spread out their first runs.
        let mut next = first + jitter.min(STARTING_INTERVAL).mul_f64(fastrand::f64()).min(within);
        // Boxed, so that a check takes little memory between its runs.
        let run = || Box::pin(probe.run(limit, &self.context.resolver));
        loop {
            drop(timeout_at(next, self.run_now.notified()).await);
            let mut began = Instant::now();
            let mut outcome = run().await;
            if began.elapsed() > limit + TIMER_DELAY_MAX {
                // A pass may be old, and a timeout may be the agent's own fault.
                tracing::debug!(check = self.id, "the agent was frozen; running the check again");
                began = Instant::now();
                outcome = run().await;
            }
            let status = self.count(check, outcome);
            let mut pause = interval + jitter.mul_f64(fastrand::f64());
            if status == HealthStatus::Starting && first.elapsed() < STARTING_TIME {
                pause = pause.min(STARTING_INTERVAL);
            }
            if self.state.lock().is_unconfirmed {
                pause = pause.min(INTERVAL);
            }
            next = began + pause;
        }
    }

    /// Counts the outcome of one run towards the thresholds, and returns the resulting status.
    fn count(&self, check: &Check, outcome: Outcome) -> HealthStatus {
        let (next, needed) = match outcome {
            Ok(_) => (HealthStatus::Healthy, check.healthy_after.unwrap_or(1)),
            Err(_) => (HealthStatus::Unhealthy, check.unhealthy_after.unwrap_or(UNHEALTHY_AFTER)),
        };
        let has_passed = outcome.is_ok();
        let Pass { message, is_warning } = outcome.unwrap_or_else(Pass::from);
        let status = {
            let mut state = self.state.lock();
            let status = state.health.status;
            state.streak += 1;
            if has_passed == (status == HealthStatus::Healthy) {
                status
            } else if state.streak >= needed {
                next
            } else {
                tracing::debug!(
                    check = self.id,
                    status = status.as_str(),
                    passed = has_passed,
                    detail = short(&message),
                    streak = state.streak,
                    threshold = needed,
                    "the check keeps its status until enough consecutive runs give the new result"
                );
                return status;
            }
        };
        self.set(status, is_warning, &message);
        status
    }

    fn set(&self, status: HealthStatus, is_warning: bool, detail: &str) {
        let mut state = self.state.lock();
        let health = Health::new(status, short(detail));
        let [was_healthy, is_healthy] =
            [state.health.status, status].map(|it| it == HealthStatus::Healthy);
        if was_healthy != is_healthy {
            state.since = Instant::now();
        }
        // The output of a check that keeps passing is not published.
        let keeps_passing = was_healthy && is_healthy && !is_warning;
        if state.is_warning != is_warning || (state.health != health && !keeps_passing) {
            tracing::debug!(
                check = self.id,
                previous = state.health.status.as_str(),
                status = status.as_str(),
                is_warning,
                detail = health.detail.as_str(),
                "check result changed"
            );
            self.context.changed.notify_one();
        }
        if state.is_unconfirmed && (!is_healthy || state.backlog_until <= Instant::now()) {
            state.is_unconfirmed = false;
            self.context.changed.notify_one();
        }
        state.health = health;
        state.is_warning = is_warning;
        state.streak = 0;
        state.at_ms = wall_ms();
    }
}
