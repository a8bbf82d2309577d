//! Records the evictions that a watch on one node reports. Resumes the watch when the node
//! restarts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::history::Incarnation;
use cluster_tests::watch::{End, Form, Interest, Stream};
use serde::Deserialize;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Pause before the next attempt to connect to a node that is down.
const PAUSE: Duration = Duration::from_millis(50);

/// Removal of one registration (incarnation) of an instance, as reported by a node.
#[derive(Clone, Debug)]
pub struct Removal {
    pub revision: u64,
    pub reason: String,
    pub seen: Instant,
}

/// Everything reported by one node so far.
#[derive(Clone, Debug, Default)]
pub struct ObservedEvictions {
    pub removals: BTreeMap<Incarnation, Removal>,
    /// The keys of `removals` in the order of the events.
    pub order: Vec<Incarnation>,
    /// Instance registrations (incarnations) whose removal was reported more than once.
    pub duplicates: Vec<String>,
    /// Number of times that an instance became suspect: expired, but not evicted yet.
    pub suspicions: usize,
    /// Number of times that self-preservation began, and number of times that it ended.
    pub preserved_scopes: (usize, usize),
    /// Number of times that the watch connected to the node.
    pub streams: usize,
}

/// A watch of the instances on one node. Dropping this value ends the watch.
pub struct EvictionWatch {
    pub node: u64,
    observed: Arc<Mutex<ObservedEvictions>>,
    task: JoinHandle<()>,
}

impl EvictionWatch {
    /// Starts to watch all changes after a revision.
    pub fn start(client: &Client, node: u64, after: u64) -> Self {
        let observed: Arc<Mutex<ObservedEvictions>> = Arc::default();
        let follows = follow(client.clone(), node, after, observed.clone());
        Self { node, observed, task: tokio::spawn(follows) }
    }

    pub fn observed<T>(&self, inspect: impl FnOnce(&ObservedEvictions) -> T) -> T {
        assert!(!self.task.is_finished(), "the watch at node {} failed", self.node);
        inspect(&self.observed.lock().expect("a lock"))
    }
}

impl Drop for EvictionWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn follow(client: Client, node: u64, mut upto: u64, observed: Arc<Mutex<ObservedEvictions>>) {
    let interest =
        Interest { kinds: ["instance", "alarm"].map(str::to_owned).into(), ..Interest::all() };
    loop {
        let query = format!("from={upto}{}", interest.query());
        let Ok(mut stream) = Stream::open(&client.at(node), &query, Form::Lines).await else {
            sleep(PAUSE).await;
            continue;
        };
        observed.lock().expect("a lock").streams += 1;
        // Changes of the current revision, collected until its last event arrives. If the stream
        // breaks before that, they are dropped, and the next stream repeats them.
        let mut half = Vec::new();
        loop {
            let text = match stream.text().await {
                Ok(text) => text,
                Err(End::Broke(_)) => break,
                Err(End::Closed) => panic!("S10: node {node} ended a watch unannounced"),
            };
            let (line, seen) = (Line::read(&text), Instant::now());
            match line.event {
                "put" | "delete" => {
                    assert!(
                        line.revision > upto,
                        "S10: revision {upto} was complete before {text}"
                    );
                    let (revision, more) = (line.revision, line.more);
                    half.extend(Change::of(&line));
                    if !more {
                        let mut observed = observed.lock().expect("a lock");
                        half.drain(..).for_each(|change| observed.take(change, revision, seen));
                        upto = revision;
                    }
                }
                "bookmark" => upto = upto.max(line.revision),
                "bye" | "lagging" => {
                    upto = upto.max(line.revision);
                    break;
                }
                _ => panic!("S10: node {node}: unexpected line in a watch after {upto}: {text}"),
            }
        }
    }
}

/// The fields of a watch line that the test needs. The other fields are skipped for speed, since
/// there are hundreds of thousands of lines.
#[derive(Deserialize)]
struct Line<'a> {
    event: &'a str,
    kind: Option<&'a str>,
    revision: u64,
    #[serde(default)]
    more: bool,
    app: Option<String>,
    id: Option<String>,
    incarnation: Option<u64>,
    reason: Option<String>,
    value: Option<State>,
}

#[derive(Deserialize)]
struct State {
    state: Option<String>,
}

impl<'a> Line<'a> {
    fn read(text: &'a str) -> Self {
        serde_json::from_str(text).unwrap_or_else(|e| panic!("{e}: {text}"))
    }
}

/// A change that the test counts or records.
enum Change {
    Suspected,
    SelfPreservationBegan,
    SelfPreservationEnded,
    Removed(Incarnation, String),
}

impl Change {
    fn of(line: &Line<'_>) -> Option<Self> {
        match (line.kind, line.event) {
            (Some("alarm"), "put") => Some(Self::SelfPreservationBegan),
            (Some("alarm"), _) => Some(Self::SelfPreservationEnded),
            (_, "delete") => {
                let or_empty = |field: &Option<String>| field.clone().unwrap_or_default();
                let incarnation = Incarnation {
                    app: or_empty(&line.app),
                    id: or_empty(&line.id),
                    incarnation: line.incarnation.unwrap_or_default(),
                };
                Some(Self::Removed(incarnation, or_empty(&line.reason)))
            }
            (_, _) => {
                let state = line.value.as_ref().and_then(|value| value.state.as_deref());
                (state == Some("suspect")).then_some(Self::Suspected)
            }
        }
    }
}

impl ObservedEvictions {
    fn take(&mut self, change: Change, revision: u64, seen: Instant) {
        match change {
            Change::Suspected => self.suspicions += 1,
            Change::SelfPreservationBegan => self.preserved_scopes.0 += 1,
            Change::SelfPreservationEnded => self.preserved_scopes.1 += 1,
            Change::Removed(incarnation, reason) => {
                self.removed(incarnation, Removal { revision, reason, seen });
            }
        }
    }

    fn removed(&mut self, incarnation: Incarnation, removal: Removal) {
        if let Some(first) = self.removals.get(&incarnation) {
            return self
                .duplicates
                .push(format!("{incarnation:?}: {first:?}, and then {removal:?}"));
        }
        self.order.push(incarnation.clone());
        self.removals.insert(incarnation, removal);
    }
}
