//! Health checks: their definitions, and the tasks that run them and apply their thresholds.

mod command;
mod grpc;
mod http;
mod resolver;
pub(crate) mod tls;
mod transport;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_client::{Health, HealthStatus};
use roster_registry::duration::Span;
use roster_registry::limits::HEALTH_DETAIL_BYTES_MAX;
use roster_world::wall_ms;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use resolver::Resolver;
use transport::Address;

const INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(2);
const UNHEALTHY_AFTER: u32 = 2;

/// The default jitter is the interval divided by this.
const JITTER_PARTS: u32 = 10;

/// Bounds of an interval, a timeout and a TTL.
const TIMES: RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(366 * 24 * 60 * 60);

/// In its first minute, a check that has not passed yet runs at least every second.
const STARTING_INTERVAL: Duration = Duration::from_secs(1);
const STARTING_TIME: Duration = Duration::from_secs(60);

/// A pass outlasts a restart of the agent by this much longer than it would have counted. A service
/// cannot report while no agent runs, and the times on disk are some seconds old.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// A health check, with exactly one of `http`, `tcp`, `grpc`, `command` and `ttl`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Check {
    /// Unique within the agent. By default made from the id of its service.
    pub id: Option<String>,
    /// Stands before its text in the instance's health; its id by default.
    pub name: Option<String>,
    /// A text for people, which Consul's clients read back.
    pub notes: String,
    /// A URL that must answer with an expected status. It may have `USER:PASSWORD@`.
    pub http: Option<String>,
    /// Up to 10 redirects are followed, and the last response counts.
    pub follow_redirects: bool,
    /// `GET` by default.
    pub method: Option<String>,
    pub headers: BTreeMap<String, String>,
    pub body: String,
    /// The expected statuses; all from 200 to 299 if empty.
    pub status: Vec<u16>,
    /// A text that the first 4 MiB of the response's body must have.
    pub contains: Option<String>,
    /// `HOST:PORT`, which must accept a connection.
    pub tcp: Option<String>,
    /// `HOST:PORT` or `HOST:PORT/SERVICE`, which must answer `SERVING` to `grpc.health.v1`.
    pub grpc: Option<String>,
    /// `tcp` and `grpc` use TLS.
    pub tls: bool,
    /// Any certificate is accepted.
    pub tls_skip_verify: bool,
    /// The name that the certificate must have; the host by default.
    pub tls_server_name: Option<String>,
    /// The CAs that are trusted instead of the system's. Like the next two, it is in PEM format and
    /// is read for each run.
    pub ca_file: Option<PathBuf>,
    /// A client certificate, with its chain.
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// A program with its arguments, which must exit with 0.
    pub command: Vec<String>,
    /// The service reports by itself at the agent's port, and fails if it is silent for this long.
    pub ttl: Option<Span>,
    /// From the start of one run to that of the next; 5 s by default.
    pub interval: Option<Span>,
    /// The limit of a whole run; 2 s by default.
    pub timeout: Option<Span>,
    /// A random time up to this is added to each interval; a tenth of it by default.
    pub jitter: Option<Span>,
    /// Passes in a row that make the service healthy; 1 by default.
    pub healthy_after: Option<u32>,
    /// Failures in a row that make a healthy service unhealthy; 2 by default.
    pub unhealthy_after: Option<u32>,
    /// The check counts as passed until its first result.
    pub starts_healthy: bool,
    /// The service is removed once the check has not passed for this long, at least a minute.
    pub deregister_after: Option<Span>,
    /// It must not call a loopback address, since it came from a caller that could not do that itself.
    pub avoids_loopback: bool,
}

/// Deserializes and validates checks. An error gets its position in a file only from within a visitor.
pub(crate) fn valid<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Check>, D::Error> {
    Ok(Vec::<Valid>::deserialize(deserializer)?.into_iter().map(|Valid(check)| check).collect())
}

struct Valid(Check);

impl<'de> Deserialize<'de> for Valid {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Validator)
    }
}

struct Validator;

impl<'de> Visitor<'de> for Validator {
    type Value = Valid;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a check")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Valid, A::Error> {
        let check = Check::deserialize(MapAccessDeserializer::new(fields))?;
        check.validate().map(|()| Valid(check)).map_err(A::Error::custom)
    }
}

/// What a run of a check has found, as text for people.
type Outcome = Result<String, String>;

enum Kind {
    Probe(Probe),
    Ttl(Duration),
}

enum Probe {
    Http(Box<http::Probe>),
    Tcp(Address),
    Grpc(grpc::Probe),
    Command(Vec<String>),
}

impl Check {
    pub(crate) fn validate(&self) -> Result<(), String> {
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
            return Err(format!("the {field} of a check must be from 10ms to a year"));
        }
        if [self.healthy_after, self.unhealthy_after].contains(&Some(0)) {
            return Err("healthy_after and unhealthy_after must be at least 1".into());
        }
        if self.http.is_none() && (self.contains.is_some() || !self.status.is_empty()) {
            return Err("a status or a text can be expected only of an HTTP check".into());
        }
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err("a client certificate needs both cert_file and key_file".into());
        }
        if self.ca_file.is_some() && self.tls_skip_verify {
            return Err("tls_skip_verify leaves ca_file without effect; remove one of them".into());
        }
        if self.names_files() && self.http.is_none() && !self.tls {
            return Err("ca_file, cert_file and key_file need http, or tls = true".into());
        }
        Ok(())
    }

    /// Returns whether it runs a program or reads a file, with the rights of the agent.
    pub(crate) fn is_privileged(&self) -> bool {
        !self.command.is_empty() || self.names_files()
    }

    fn names_files(&self) -> bool {
        self.ca_file.is_some() || self.cert_file.is_some() || self.key_file.is_some()
    }

    fn kind(&self) -> Result<Kind, String> {
        let probe = match (&self.http, &self.tcp, &self.grpc, &self.command[..], self.ttl) {
            (Some(url), None, None, [], None) => {
                Probe::Http(Box::new(http::Probe::new(url, self)?))
            }
            (None, Some(address), None, [], None) => Probe::Tcp(Address::parse(address, self)?),
            (None, None, Some(target), [], None) => Probe::Grpc(grpc::Probe::new(target, self)?),
            (None, None, None, [_, ..], None) => Probe::Command(self.command.clone()),
            (None, None, None, [], Some(Span(ttl))) => return Ok(Kind::Ttl(ttl)),
            _ => return Err("a check needs exactly one of http, tcp, grpc, command and ttl".into()),
        };
        Ok(Kind::Probe(probe))
    }
}

impl Probe {
    /// Runs the check once. The text begins with what was checked.
    async fn run(&self, limit: Duration, resolver: &Resolver) -> Outcome {
        let mut if_late = Err(format!("no response within {}", String::from(Span(limit))));
        let run = async {
            match self {
                Self::Http(probe) => probe.run(resolver, &mut if_late).await,
                Self::Tcp(address) => {
                    address.connect(resolver, &[]).await.map(|_| "connected".into())
                }
                Self::Grpc(probe) => probe.run(resolver).await,
                Self::Command(command) => command::run(command).await,
            }
        };
        let outcome = timeout(limit, run).await.unwrap_or(if_late);
        let label = |text: String| match self {
            Self::Http(probe) => format!("{probe}: {text}"),
            Self::Tcp(address) => format!("TCP {address}: {text}"),
            Self::Grpc(probe) => format!("gRPC {probe}: {text}"),
            Self::Command(command) => format!("{}: {text}", command[0]),
        };
        outcome.map(label).map_err(label)
    }
}

/// Returns a text as one line that fits an instance's health.
pub(crate) fn short(text: &str) -> String {
    let text = text.trim();
    let text = &text[..text.floor_char_boundary(HEALTH_DETAIL_BYTES_MAX)];
    text.replace(char::is_control, " ")
}

/// What the checks of an agent share.
pub(crate) struct Context {
    /// Notified whenever the result of a check changes.
    pub changed: Arc<Notify>,
    pub resolver: Resolver,
}

/// A running check. Dropping it ends the check.
pub(crate) struct Monitor {
    pub check: Check,
    verdict: Arc<Verdict>,
    _task: AbortOnDropHandle<()>,
}

/// The result of a check after its thresholds.
struct Verdict {
    tally: Mutex<Tally>,
    /// Restarts the TTL.
    reported: Notify,
    context: Arc<Context>,
}

#[derive(Clone)]
struct Tally {
    health: Health,
    /// The time since which the check is healthy, or is not.
    since: Instant,
    /// Number of results in a row that contradict `health`.
    streak: u32,
    /// The wall clock at the last result, in milliseconds since 1970.
    at_ms: u64,
}

/// What a check has found before a restart of the agent.
#[derive(Serialize, Deserialize)]
pub(crate) struct LastResult {
    health: Health,
    at_ms: u64,
}

impl Tally {
    fn new(health: Health, at_ms: u64) -> Self {
        Self { health, since: Instant::now(), streak: 0, at_ms }
    }
}

impl Monitor {
    /// Starts a check, which keeps the result of the one with its id until it has its own.
    /// Its time of failing begins anew, since whoever defines it again is alive.
    pub fn replacing(before: Option<Self>, check: &Check, context: &Arc<Context>) -> Self {
        before.iter().for_each(|it| it.verdict.tally.lock().since = Instant::now());
        let tally = match before {
            Some(before) if (Check { id: check.id.clone(), ..before.check.clone() }) == *check => {
                return before;
            }
            Some(before) => before.verdict.tally.lock().clone(),
            None => {
                let status = if check.starts_healthy {
                    HealthStatus::Healthy
                } else {
                    HealthStatus::Starting
                };
                Tally::new(Health::new(status, ""), wall_ms())
            }
        };
        Self::start(check, tally, Duration::MAX, context)
    }

    /// Starts a check without a result, and runs it at once.
    pub fn probing_now(check: &Check, context: &Arc<Context>) -> Self {
        let tally = Tally::new(Health::new(HealthStatus::Starting, ""), wall_ms());
        Self::start(check, tally, Duration::ZERO, context)
    }

    /// Starts a check with its result from before a restart. A pass that is too old by now does not count.
    pub fn resuming(last: LastResult, check: &Check, context: &Arc<Context>) -> Self {
        let LastResult { mut health, at_ms } = last;
        let counts_for =
            check.ttl.or(check.interval).map_or(INTERVAL, |Span(it)| it) + RESTART_GRACE;
        let left =
            counts_for.saturating_sub(Duration::from_millis(wall_ms().saturating_sub(at_ms)));
        if health.status == HealthStatus::Healthy && left.is_zero() {
            health = Health::new(HealthStatus::Starting, "");
        }
        Self::start(check, Tally::new(health, at_ms), left, context)
    }

    /// The first run or report is due `within` this time, if that is shorter than usual.
    fn start(check: &Check, tally: Tally, within: Duration, context: &Arc<Context>) -> Self {
        let verdict =
            Verdict { tally: Mutex::new(tally), reported: Notify::new(), context: context.clone() };
        let verdict = Arc::new(verdict);
        let task = tokio::spawn(verdict.clone().follow(check.clone(), within));
        Self { check: check.clone(), verdict, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns whether the agent runs it.
    pub fn is_probe(&self) -> bool {
        self.check.ttl.is_none()
    }

    pub fn last_result(&self) -> LastResult {
        let tally = self.verdict.tally.lock();
        LastResult { health: tally.health.clone(), at_ms: tally.at_ms }
    }

    pub fn health(&self) -> Health {
        self.verdict.tally.lock().health.clone()
    }

    /// Returns the time since which the check has not been healthy; `None` if it is.
    pub fn failing_since(&self) -> Option<Instant> {
        let tally = self.verdict.tally.lock();
        (tally.health.status != HealthStatus::Healthy).then_some(tally.since)
    }

    /// Takes a service's report for its TTL check.
    pub fn report(&self, passes: bool, text: &str) {
        self.verdict
            .set(if passes { HealthStatus::Healthy } else { HealthStatus::Unhealthy }, text);
        self.verdict.reported.notify_one();
    }
}

impl Verdict {
    async fn follow(self: Arc<Self>, check: Check, mut within: Duration) {
        match check.kind() {
            Ok(Kind::Probe(probe)) => self.probe(&probe, &check, within).await,
            Ok(Kind::Ttl(ttl)) => loop {
                let limit = ttl.min(std::mem::replace(&mut within, ttl));
                if timeout(limit, self.reported.notified()).await.is_err() {
                    let text = format!("no report within {}", String::from(Span(ttl)));
                    self.set(HealthStatus::Unhealthy, &text);
                    self.reported.notified().await;
                }
            },
            Err(why) => self.set(HealthStatus::Unhealthy, &why),
        }
    }

    async fn probe(&self, probe: &Probe, check: &Check, within: Duration) {
        let or = |given: Option<Span>, default| given.map_or(default, |Span(given)| given);
        let interval = or(check.interval, INTERVAL);
        let limit = or(check.timeout, TIMEOUT);
        let jitter = or(check.jitter, interval / JITTER_PARTS);
        let first = Instant::now();
        // The checks of a file start together, and should not run together.
        sleep(jitter.min(STARTING_INTERVAL).mul_f64(fastrand::f64()).min(within)).await;
        loop {
            let began = Instant::now();
            // Boxed, so that a check takes little memory between its runs.
            let status =
                self.count(check, Box::pin(probe.run(limit, &self.context.resolver)).await);
            let mut pause = interval + jitter.mul_f64(fastrand::f64());
            if status == HealthStatus::Starting && first.elapsed() < STARTING_TIME {
                pause = pause.min(STARTING_INTERVAL);
            }
            sleep_until(began + pause).await;
        }
    }

    /// Applies the thresholds to the outcome of a run, and returns the status after it.
    fn count(&self, check: &Check, outcome: Outcome) -> HealthStatus {
        let (next, needed) = match outcome {
            Ok(_) => (HealthStatus::Healthy, check.healthy_after.unwrap_or(1)),
            Err(_) => (HealthStatus::Unhealthy, check.unhealthy_after.unwrap_or(UNHEALTHY_AFTER)),
        };
        let status = {
            let mut tally = self.tally.lock();
            let status = tally.health.status;
            tally.streak += 1;
            if outcome.is_ok() == (status == HealthStatus::Healthy) {
                status
            } else if tally.streak >= needed {
                next
            } else {
                return status;
            }
        };
        let (Ok(text) | Err(text)) = outcome;
        self.set(status, &text);
        status
    }

    fn set(&self, status: HealthStatus, text: &str) {
        let mut tally = self.tally.lock();
        let health = Health::new(status, short(text));
        let [was_healthy, is_healthy] =
            [tally.health.status, status].map(|it| it == HealthStatus::Healthy);
        if was_healthy != is_healthy {
            tally.since = Instant::now();
        }
        if tally.health != health && !(was_healthy && is_healthy) {
            self.context.changed.notify_one();
        }
        (tally.health, tally.streak, tally.at_ms) = (health, 0, wall_ms());
    }
}
