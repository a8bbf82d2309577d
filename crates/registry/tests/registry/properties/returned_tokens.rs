//! Invariant S16: once a fencing token has been returned to a client, it stays held until that
//! client releases it.
//!
//! One owner sends three calls for a lock that somebody else holds, each to a different node. The
//! nodes may hang, so their commands can reach the log in any order. The test tries all of these
//! orders.

use roster_registry::catalog::{At, Catalog};
use roster_registry::command::{
    AcquireLock, Acquisition, Command, LeaveQueue, OpenSession, QueueExit, ReleaseLock, Reply,
};
use roster_registry::lock::{LockOwner, Mode};
use roster_registry::names::{LockKey, LockKind, Revision, SessionId};

/// How a call for the lock ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// The call does not wait: its client gets the first response.
    Tries,
    /// The client waits until it receives a token, or until its request leaves the queue.
    Listens,
    /// The wait times out. The node withdraws the request and returns the result to the client.
    TimesOut,
    /// The client closes the connection. The node withdraws the request and discards the result.
    IsAbandoned,
}

const FATES: [Fate; 4] = [Fate::Tries, Fate::Listens, Fate::TimesOut, Fate::IsAbandoned];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The request of the call with this id reaches the log.
    Request(u64, Fate),
    Withdraw(u64, Fate),
    /// The first holder releases the lock.
    Free,
    /// The owner releases the token that it has received, if any.
    Release,
}

#[derive(Clone, Default)]
struct World {
    catalog: Catalog,
    revision: u64,
    first_token: Revision,
    /// True while a client of the owner waits for an event about its request.
    is_listening: bool,
    received_token: Option<Revision>,
    past: Vec<Step>,
}

fn lock() -> LockKey {
    LockKey::new(LockKind::Lock, "db".parse().expect("a name"))
}

fn of_session(session: u64) -> LockOwner {
    LockOwner { session: SessionId(session), owner: "".into() }
}

fn owner() -> LockOwner {
    of_session(2)
}

fn acquire(by: LockOwner, request_id: u64, waits: bool) -> Command {
    let mode = Mode::Exclusive;
    let value = "".into();
    Command::AcquireLock(AcquireLock { lock: lock(), by, mode, value, waits, request_id })
}

fn release(fencing_token: Revision) -> Command {
    Command::ReleaseLock(ReleaseLock { lock: lock(), fencing_token, by: None, request: None })
}

impl World {
    fn with_a_holder() -> Self {
        let mut world = Self::default();
        let open = OpenSession::default();
        world.apply(Command::OpenSession(open.clone()));
        world.apply(Command::OpenSession(open));
        world.apply(acquire(of_session(1), 9, false));
        world.first_token = Revision(world.revision);
        world
    }

    fn apply(&mut self, command: Command) -> Option<Reply> {
        self.revision += 1;
        let at = At { revision: Revision(self.revision), ..At::default() };
        self.catalog.apply(at, command).0.result.ok()
    }

    fn take(&mut self, step: Step) {
        self.past.push(step);
        let mut received_token = None;
        match step {
            Step::Request(id, fate) => {
                let reply = self.apply(acquire(owner(), id, fate != Fate::Tries));
                self.is_listening |= fate == Fate::Listens;
                if let (
                    Fate::Tries,
                    Some(Reply::AcquireLock(Acquisition::Holds { fencing_token })),
                ) = (fate, reply)
                {
                    received_token = Some(fencing_token);
                }
            }
            Step::Withdraw(id, fate) => {
                let reply = self.apply(Command::LeaveQueue(LeaveQueue {
                    lock: lock(),
                    by: owner(),
                    last_request: Some(id),
                    if_acquired: fate == Fate::IsAbandoned,
                    request: None,
                }));
                if let (
                    Fate::TimesOut,
                    Some(Reply::LeaveQueue(QueueExit::Holds { fencing_token })),
                ) = (fate, reply)
                {
                    received_token = Some(fencing_token);
                }
            }
            Step::Free => drop(self.apply(release(self.first_token))),
            Step::Release => {
                drop(self.received_token.take().map(|token| self.apply(release(token))));
            }
        }
        let request = self.catalog.lock_request_of(&owner(), &lock());
        let held = request.and_then(|request| request.fencing_token);
        if self.is_listening {
            received_token = received_token.or(held);
            self.is_listening = request.is_some() && held.is_none();
        }
        self.received_token = self.received_token.or(received_token);
        assert!(
            self.received_token.is_none() || self.received_token == held,
            "S16 after {:?}",
            self.past
        );
    }

    /// Runs the steps in every order in which no request is withdrawn before it is made. Returns
    /// the number of orders that end with the owner having received a token.
    fn try_all_orders(&self, steps: &[Step]) -> usize {
        if steps.is_empty() {
            return usize::from(self.received_token.is_some());
        }
        let is_due = |step: &&Step| match **step {
            Step::Withdraw(id, fate) => !steps.contains(&Step::Request(id, fate)),
            Step::Request(..) | Step::Free | Step::Release => true,
        };
        let next = |step: &Step| {
            let mut world = self.clone();
            world.take(*step);
            let rest: Vec<_> = steps.iter().copied().filter(|other| other != step).collect();
            world.try_all_orders(&rest)
        };
        steps.iter().filter(is_due).map(next).sum()
    }
}

#[test]
fn a_returned_token_stays_held_in_every_order_of_requests_and_withdrawals() {
    let mut orders_with_a_token = 0;
    for (a, first) in FATES.into_iter().enumerate() {
        for (b, second) in FATES.into_iter().enumerate().skip(a) {
            for third in FATES.into_iter().skip(b) {
                let mut steps = vec![Step::Free, Step::Release];
                for (id, fate) in (1..).zip([first, second, third]) {
                    steps.push(Step::Request(id, fate));
                    if matches!(fate, Fate::TimesOut | Fate::IsAbandoned) {
                        steps.push(Step::Withdraw(id, fate));
                    }
                }
                orders_with_a_token += World::with_a_holder().try_all_orders(&steps);
            }
        }
    }
    assert!(orders_with_a_token > 1_000, "only {orders_with_a_token} orders return a token");
}
