//! Tests of the state machine as scripts. Each `tests/scripts/*.script` begins with a comment that
//! says what it shows. Its blocks contain commands, `---`, and their effects.
//!
//! | command | meaning |
//! |---|---|
//! | `read NAME [ordered\|consistent]` | begins a read, whose result is shown once it has one |
//! | `pin NAME`, `poll [NAME]`, `invalidate`, `datacenter` | the other things that readers do |
//! | `load NAME…` | reads the names, and responds to each request with an app for each name |
//! | `connected`, `disconnected`, `fail unreachable\|rejected` | events of the watch |
//! | `state REVISION [reloaded] [restored=REVISION] [denied=NAME] [rejected] OBJECT…` | an initial state |
//! | `put REVISION OBJECT…`, `delete REVISION OBJECT…`, `expire REVISION OBJECT…` | changes |
//! | `bookmark REVISION`, `ack-request REVISION` | markers |
//! | `stale REVISION OBJECT…`, `stale none` | the result of a stale read |
//! | `callers APP/ID[@REVISION][!]…` | sets the callers; `@` marks a lagging, `!` a stalled one |
//! | `arrived`, `responded`, `own-app APP`, `stop` | the other events |
//! | `wait SECONDS`, `idle SECONDS` | lets time pass; `idle` sends a bookmark every second |
//! | `restart [upgraded]` | continues from the persisted cache, which an older version may have written |
//! | `stats`, `show NAME…` | shows the statistics; shows the states of names without reading them |
//! | `clear` | hides the block's output so far, which only sets the scene |
//!
//! An object is `APP`, `APP=failover` for an app with that policy, or `APP/ID[=STATE]`. In an initial
//! state, `@REVISION` gives its last change.
//!
//! Instances have a TTL of 15 s, or of 4 s if their id begins with `short`, or none if it begins with
//! `persistent`. `NAME{3}` stands for `NAME1 NAME2 NAME3`, and `NAME+200` for the name padded to 200
//! bytes. Long lists in the output are abbreviated.
//!
//! `cargo xtask scripts` writes the actual effects to the files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use roster_client::{Incarnation, Revision};
use roster_registry::catalog::{Instance, State};
use roster_registry::instance_profile::Profile;
use roster_registry::names::{AppName, SessionId};
use roster_wire::name_watch::NamesView;
use roster_wire::scalar::Integer;
use roster_wire::subscriber::{AckBody, CallerBody};
use tokio::time::Instant;

use super::app::{Cause, Change, ChangeKind};
use super::listing::{Listed, LocalServices, Policy};
use super::machine::{
    Effect, Event, Found, Freshness, InitialState, Machine, PersistedCache, Query, Read, Unknown,
};
use crate::host::DesiredState;
use crate::publish::Progress;

#[test]
fn every_script_shows_the_actual_effects() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let files =
        Vec::from_iter(fs::read_dir(dir).expect("a directory").map(|it| it.unwrap().path()));
    assert!(!files.is_empty(), "no scripts found");
    for file in files {
        let expected = fs::read_to_string(&file).expect("readable");
        let actual = run(&expected);
        if std::env::var("UPDATE_SCRIPTS").is_ok_and(|value| value == "1") {
            fs::write(&file, actual).expect("writable");
        } else {
            assert!(actual == expected, "{} now has these effects:\n{actual}", file.display());
        }
    }
}

/// Runs a script. Returns its text, with the actual output after each `---`.
fn run(script: &str) -> String {
    let mut world = World::new();
    let mut blocks = Vec::new();
    for block in script.split("\n\n").map(str::trim) {
        let commands = block.split("\n---").next().unwrap_or_default();
        let mut lines = commands.lines().filter(|line| !line.starts_with('#')).peekable();
        if lines.peek().is_none() {
            blocks.push(commands.to_owned());
            continue;
        }
        lines.for_each(|line| world.play(line));
        let output = std::mem::take(&mut world.output).concat();
        blocks.push(format!("{commands}\n---\n{output}").trim_end().to_owned());
    }
    blocks.join("\n\n") + "\n"
}

struct World {
    machine: Machine,
    began_at: Instant,
    now: Instant,
    /// The reads that have no result yet, each with the time until which it waits.
    reads: Vec<(AppName, Query, Instant)>,
    callers: Vec<CallerBody>,
    /// The number of the last request, and the last revision that the node has sent.
    sequence: u64,
    revision: Revision,
    /// The names that the last change has added.
    added: Vec<AppName>,
    began_after: Revision,
    output: Vec<String>,
}

impl World {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            machine: Machine::new(PersistedCache::default(), 1, now),
            began_at: now,
            now,
            reads: Vec::new(),
            callers: Vec::new(),
            sequence: 0,
            revision: Revision(0),
            added: Vec::new(),
            began_after: Revision(0),
            output: Vec::new(),
        }
    }

    fn play(&mut self, line: &str) {
        let words = Vec::from_iter(line.split_whitespace().flat_map(expand));
        let words = Vec::from_iter(words.iter().map(String::as_str));
        let now = self.now;
        match words[..] {
            ["read", ref names @ .., "ordered"] => self.read(names, Freshness::Ordered),
            ["read", ref names @ .., "consistent"] => self.read(names, Freshness::Consistent),
            ["read", ref names @ ..] => self.read(names, Freshness::Cached),
            ["pin", name] => self.machine.request(&app(name), now).is_pinned = true,
            ["poll", name] => {
                let entry = self.machine.request(&app(name), now);
                entry.awaited_at = Some(now);
                entry.polled_at = Some(now);
            }
            ["poll"] => self.machine.entries_mut().for_each(|entry| entry.polled_at = Some(now)),
            ["load", ref names @ ..] => self.load(names),
            ["show", ref names @ ..] => {
                let state =
                    |name| self.machine.entry(name).map_or("uncached", |it| it.state.as_str());
                let names = Vec::from_iter(names.iter().map(|name| app(name)));
                let lines = names.iter().map(|it| (("show", state(it).to_owned()), it.clone()));
                self.print_grouped(Vec::from_iter(lines).into_iter());
            }
            ["clear"] => self.output.clear(),
            ["invalidate"] => self.machine.invalidate(),
            ["datacenter"] => {
                let datacenter = self.machine.datacenter();
                assert_eq!(self.machine.known_datacenter(), datacenter.iter().flatten().next());
                self.print(format!("datacenter {datacenter:?}"));
            }
            ["callers", ref callers @ ..] => {
                self.callers = callers.iter().map(|it| caller(it)).collect();
            }
            ["wait", seconds] => self.wait(Duration::from_secs_f64(seconds.parse().unwrap())),
            ["idle", seconds] => {
                for _ in 0..seconds.parse().unwrap() {
                    self.wait(Duration::from_secs(1));
                    self.step(Event::Bookmark(self.revision));
                }
            }
            ["restart", ref how @ ..] => {
                let mut persisted = self.machine.to_persisted();
                if how == ["upgraded"] {
                    persisted.format = 0;
                }
                let bytes = rmp_serde::to_vec_named(&persisted).unwrap();
                let first_sequence = self.sequence + 100;
                self.machine =
                    Machine::new(rmp_serde::from_slice(&bytes).unwrap(), first_sequence, now);
            }
            ["stats"] => {
                let it = self.machine.stats(now);
                self.print(format!(
                    "apps={} instances={} retained={} grace={} stale={} lookups={} denied={} outage={} subscribed={}",
                    it.apps,
                    it.instances,
                    it.retained,
                    list(&self.machine.names_in_grace()),
                    it.stale_apps,
                    it.lookups,
                    it.denied_names,
                    self.machine.outage(now).is_some(),
                    self.machine.has_subscribed(),
                ));
            }
            _ => {
                let event = self.event(&words);
                self.step(event);
            }
        }
        self.wait(Duration::ZERO);
    }

    fn event(&mut self, words: &[&str]) -> Event {
        if let Some(revision) = words.get(1).and_then(|it| it.parse().ok()) {
            self.revision = revision;
        }
        let revision = self.revision;
        let objects = words.get(2..).unwrap_or_default();
        let deletions = |cause| objects.iter().map(|it| deletion(it, cause)).collect();
        match *words {
            ["connected"] => Event::Connected,
            ["disconnected"] => Event::Disconnected,
            ["fail", "unreachable"] => Event::ConnectFailed(Unknown::Unreachable("down".into())),
            ["fail", "rejected"] => Event::ConnectFailed(Unknown::Rejected("expired".into())),
            ["state", ..] => Event::InitialState(self.initial_state(objects)),
            ["stale", "none"] => Event::StaleRead(None),
            ["stale", ..] => Event::StaleRead(Some(self.initial_state(objects))),
            ["put", ..] => {
                Event::Changes(revision, objects.iter().map(|it| put(it, revision)).collect())
            }
            ["delete", ..] => Event::Changes(revision, deletions(Cause::Request)),
            ["expire", ..] => Event::Changes(revision, deletions(Cause::Loss)),
            ["bookmark", _] => Event::Bookmark(revision),
            ["ack-request", _] => Event::AckRequested(revision),
            ["own-app", name] => Event::OwnApp(Some(app(name))),
            ["arrived"] => Event::CallerArrived,
            ["responded"] => Event::CallerResponded,
            ["stop"] => Event::Stopping,
            _ => panic!("unknown command {words:?}"),
        }
    }

    fn initial_state(&mut self, words: &[&str]) -> InitialState {
        let mut reloaded = false;
        let mut denied = Vec::new();
        let mut rejected = None;
        let mut changes = Vec::new();
        for word in words {
            match word.split_once('=') {
                None if *word == "reloaded" => reloaded = true,
                None if *word == "rejected" => rejected = Some("over quota".into()),
                Some(("restored", revision)) => self.began_after = revision.parse().unwrap(),
                Some(("denied", name)) => denied.push(app(name)),
                _ => {
                    let name = word.split('/').next().unwrap();
                    let (word, revision) = match word.split_once('@') {
                        Some((word, revision)) => (word, revision.parse().unwrap()),
                        None => (*word, self.revision),
                    };
                    changes.extend([name, word].map(|it| put(it, revision)));
                }
            }
        }
        let names = NamesView {
            sequence: self.sequence,
            reloaded,
            denied,
            rejected,
            fingerprint: format!("f{}", self.began_after),
            datacenter: "dc1".into(),
        };
        InitialState { revision: self.revision, began_after: self.began_after, names, changes }
    }

    fn read(&mut self, names: &[&str], freshness: Freshness) {
        let query = self.machine.query(freshness, self.now);
        self.reads.extend(names.iter().map(|name| (app(name), query, self.now)));
    }

    fn load(&mut self, names: &[&str]) {
        self.read(names, Freshness::Cached);
        self.wait(Duration::ZERO);
        for _ in names {
            let added = std::mem::take(&mut self.added);
            if added.is_empty() {
                return;
            }
            let state = self.initial_state(&Vec::from_iter(added.iter().map(AppName::as_str)));
            self.step(Event::InitialState(state));
            self.wait(Duration::ZERO);
        }
    }

    /// Advances the time from deadline to deadline, as the driver and the readers do.
    fn wait(&mut self, span: Duration) {
        let end = self.now + span;
        for _ in 0..10_000 {
            self.retry_reads();
            let tick = self.machine.deadline(self.now);
            let next = self.reads.iter().map(|(.., until)| *until).fold(tick, Instant::min);
            self.now = next.clamp(self.now, end);
            if next > end {
                return;
            }
            if tick <= self.now {
                self.step(Event::Tick);
            }
        }
        panic!("the machine does not come to rest");
    }

    fn retry_reads(&mut self) {
        let mut results = Vec::new();
        for (name, query, _) in std::mem::take(&mut self.reads) {
            self.machine.request(&name, self.now);
            match self.machine.read(&name, query, self.now) {
                Read::Ready(found) => results.push((describe(found), name)),
                Read::Failed(why) => results.push((format!("fails: {why}"), name)),
                Read::Wait(until) => self.reads.push((name, query, until)),
            }
        }
        self.print_grouped(results.into_iter().map(|(result, name)| (("read", result), name)));
    }

    fn step(&mut self, event: Event) {
        let mut by_name = Vec::new();
        let mut wants_callers = false;
        for effect in self.machine.step(event, self.now) {
            match effect {
                Effect::Connect { body, own_app, load_timeout } => {
                    self.sequence = body.sequence.0;
                    let resume = body.resume.map(|it| {
                        format!(" resume={} from={} {}", list(&it.names), it.from.0, it.fingerprint)
                    });
                    self.print(format!(
                        "connect #{} add={}{}{} timeout={load_timeout:?}",
                        self.sequence,
                        list(&body.add),
                        resume.unwrap_or_default(),
                        own_app.map(|app| format!(" as={app}")).unwrap_or_default(),
                    ));
                }
                Effect::ChangeNames(body) => {
                    self.sequence = body.sequence.0;
                    let add = list(&body.add);
                    self.added = body.add;
                    self.print(format!(
                        "change #{} add={add} remove={}",
                        self.sequence,
                        list(&body.remove)
                    ));
                }
                Effect::Disconnect => self.print("disconnect".into()),
                Effect::ReadStale(names) => self.print(format!("stale read of {}", list(&names))),
                Effect::NoRoom(why) => self.print(format!("no room: {why}")),
                Effect::CollectCallers => wants_callers = true,
                Effect::Acknowledge(ack) => self.print(describe_ack(&ack)),
                Effect::Overflowed(count) => self.print(format!("overflowed by {count}")),
                Effect::WatchTransition { to, .. } => self.print(format!("watch is {to}")),
                Effect::Updated(name) => by_name.push((("wake", String::new()), name)),
                Effect::NameTransition { name, to, .. } => {
                    by_name.push((("name", format!("is {}", to.unwrap_or("evicted"))), name));
                }
            }
        }
        self.print_grouped(by_name.into_iter());
        if wants_callers {
            self.step(Event::Callers(self.callers.clone()));
        }
    }

    /// Prints one line for all names that have the same text before and after them.
    fn print_grouped(&mut self, lines: impl Iterator<Item = ((&'static str, String), AppName)>) {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        lines.for_each(|(text, name)| groups.entry(text).or_default().push(name));
        for ((before, after), mut names) in groups {
            if before == "wake" {
                names.sort();
                names.dedup();
            }
            self.print(format!("{before} {} {after}", list(&names)));
        }
    }

    fn print(&mut self, line: String) {
        let seconds = (self.now - self.began_at).as_secs_f64();
        self.output.push(format!("{seconds:.2} {}\n", line.trim_end()));
    }
}

fn expand(word: &str) -> Vec<String> {
    let Some((prefix, rest)) = word.split_once('{') else { return vec![word.into()] };
    let (count, suffix) = rest.split_once('}').expect("a closing brace");
    (1..=count.parse::<usize>().unwrap()).map(|it| format!("{prefix}{it}{suffix}")).collect()
}

fn app(name: &str) -> AppName {
    let (name, width) = name.split_once('+').unwrap_or((name, "0"));
    format!("{name:_<0$}", width.parse().unwrap()).parse().expect("a name")
}

/// Returns the change that creates an object. Its incarnation and its start of service are both
/// `revision`.
fn put(object: &str, revision: Revision) -> Change {
    let Some((name, instance)) = object.split_once('/') else {
        let name = object.trim_end_matches("=failover");
        let policy = Policy { failover: name != object, ..Policy::default() };
        return Change { app: app(name), kind: ChangeKind::PutApp(Some(policy)) };
    };
    let (id, state) = instance.split_once('=').unwrap_or((instance, "up"));
    let instance = Instance {
        profile: Profile::default().into(),
        session: SessionId(1),
        incarnation: Incarnation::from(revision),
        revision,
        registered_at_ms: 0,
    };
    let listed = Listed {
        instance: Arc::new(instance),
        state: State::ALL.into_iter().find(|it| it.as_str() == state).expect("a state"),
        serving_since_ms: revision.0,
        ttl_ms: (!id.starts_with("persistent")).then_some(if id.starts_with("short") {
            4_000
        } else {
            15_000
        }),
    };
    Change { app: app(name), kind: ChangeKind::PutInstance(id.parse().unwrap(), listed) }
}

fn deletion(object: &str, cause: Cause) -> Change {
    match object.split_once('/') {
        Some((name, id)) => {
            Change { app: app(name), kind: ChangeKind::DeleteInstance(id.parse().unwrap(), cause) }
        }
        None => Change { app: app(object), kind: ChangeKind::DeleteApp(cause) },
    }
}

fn caller(word: &str) -> CallerBody {
    let (name, rest) = word.trim_end_matches('!').split_once('/').expect("an app and an id");
    let (id, revision) =
        rest.split_once('@').map_or((rest, None), |(id, at)| (id, at.parse().ok()));
    CallerBody {
        watched_app: name.into(),
        id: id.into(),
        app: None,
        address: None,
        protocol: "xds".into(),
        connected: true,
        stalled: word.ends_with('!'),
        revision: revision.map(Integer),
        detail: None,
    }
}

fn list(items: &[impl ToString]) -> String {
    let short = |item: &dyn ToString| item.to_string().trim_end_matches('_').to_owned();
    match items {
        [first, _, _, _, .., last] => {
            format!("[{} … {}: {}]", short(first), short(last), items.len())
        }
        _ => format!("[{}]", Vec::from_iter(items.iter().map(|it| short(it))).join(" ")),
    }
}

/// Describes the result of a read. An instance is shown as `APP/ID=STATE@START`, with the revision
/// at which it came into service.
fn describe(found: Found<'_>) -> String {
    let wanted = DesiredState {
        number: 0,
        instances: BTreeMap::new(),
        unconfirmed: BTreeSet::new(),
        host_checks: Default::default(),
        is_incomplete: false,
    };
    let progress = Progress::default();
    let no_services = LocalServices::new(&wanted, &progress, false, false);
    let listing = found.entry.listing(&no_services, found.began_after);
    let mut instances = Vec::new();
    for (name, listed) in &listing.apps {
        let describe = |(id, it): (_, &Listed)| {
            format!("{name}/{id}={}@{}", it.state.as_str(), it.serving_since_ms)
        };
        instances.extend(listed.iter().map(describe));
        instances.extend(listed.is_empty().then(|| "an empty app".to_owned()));
        instances.extend(listing.policy(Some(name)).failover.then(|| "with failover".to_owned()));
    }
    let stale = found.stale_for.map(|age| format!(", stale for {age:?}")).unwrap_or_default();
    let unconfirmed = if found.was_confirmed { "" } else { ", unconfirmed" };
    format!("has {} as of {}{stale}{unconfirmed}", list(&instances), found.as_of)
}

fn describe_ack(AckBody { revision, sequence, settling, callers }: &AckBody) -> String {
    let mut line = format!("ack #{} of {}", sequence.expect("a number").0, revision.0);
    if let Some(callers) = callers {
        let describe = |it: &CallerBody| {
            let revision = it.revision.map(|it| format!("@{}", it.0)).unwrap_or_default();
            format!("{}/{}{revision}{}", it.watched_app, it.id, if it.stalled { "!" } else { "" })
        };
        line += &format!(" callers={}", list(&Vec::from_iter(callers.iter().map(describe))));
    }
    if let Some(settling) = settling {
        let times = settling.iter().map(|(app, time)| format!("{app}:{}", time.expect("a time")));
        line += &format!(" settling={}", list(&Vec::from_iter(times)));
    }
    line
}
