//! The router, which finds and calls the owner of a key. docs/reference/keys.md has the rules.

use std::fmt;
use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Sleep, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::key_table::{Owner, RoutedSet, Table, TableUpdater};
use crate::{Client, Error, new_subscriber_id};

/// The first and the longest pause before a call is retried at the same owner.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Finds the owners of keys in a local table, which a watch keeps up to date. While the cluster is
/// unreachable, it keeps the last known table. Create one for each set, and share it.
///
/// The drain of a worker waits until this router's calls to it have ended.
#[derive(Debug)]
pub struct KeyRouter {
    client: Client,
    set: String,
    subscriber: String,
    table: watch::Receiver<Table>,
    task: AbortOnDropHandle<()>,
}

/// The failure of one attempt of [`KeyRouter::call`]. The operator `?` converts the application's
/// error into [`Failed`](Self::Failed).
#[derive(Debug)]
pub enum AttemptError<E> {
    /// The worker's [guard](crate::KeyGuard) has rejected the request. It is retried.
    NotOwner,
    /// No connection could be made, for this reason, so the request was not sent. It is retried.
    Unreachable(String),
    /// Any other failure, also a timeout or a broken connection. It is not retried, because the
    /// request may have reached the application.
    Failed(E),
}

impl<E> From<E> for AttemptError<E> {
    fn from(error: E) -> Self {
        Self::Failed(error)
    }
}

/// The failure of [`KeyRouter::call`].
#[derive(Debug, thiserror::Error)]
pub enum CallError<E> {
    /// No owner has accepted the request in time. The call had no effect.
    #[error(transparent)]
    TimedOut(#[from] RouteTimeout),
    /// The error of the last attempt, from [`AttemptError::Failed`].
    #[error(transparent)]
    Failed(E),
}

/// A lookup or a call that has not reached the owner of its key in time.
#[derive(Clone, Debug, thiserror::Error)]
#[error("timed out on shard {shard} of shard set {set}: {cause}; see `roster shards list {set}`")]
pub struct RouteTimeout {
    /// The name of the shard set.
    pub set: String,
    /// The key's shard.
    pub shard: u32,
    /// What the router was waiting for.
    pub cause: TimeoutCause,
}

/// The state of a key's shard at the time of a [`RouteTimeout`].
#[derive(Clone, Debug)]
pub enum TimeoutCause {
    /// The shard was unassigned, or being revoked.
    NoOwner {
        /// See [`KeyRouter::error`].
        error: Option<Box<Error>>,
    },
    /// The owner has rejected the last attempt.
    Rejected {
        /// The owner's instance id.
        owner: String,
    },
    /// The last attempt could not connect to the owner.
    Unreachable {
        /// The owner's instance id.
        owner: String,
        /// The reason from [`AttemptError::Unreachable`].
        detail: String,
    },
}

impl fmt::Display for TimeoutCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoOwner { error: None } => write!(f, "it has no owner"),
            Self::NoOwner { error: Some(error) } => write!(f, "it has no owner ({error})"),
            Self::Rejected { owner } => write!(f, "its owner {owner} rejected the call"),
            Self::Unreachable { owner, detail } => {
                write!(f, "its owner {owner} could not be reached ({detail})")
            }
        }
    }
}

impl Client {
    /// Creates a router for the keys of a shard set. Returns once its table has arrived. Needs a
    /// Tokio runtime.
    ///
    /// # Errors
    /// Fails with `unknown-shard-set` if the set does not exist, and with [`Error::Invalid`] if it
    /// does not route keys. See [`Watch::next`](crate::Watch::next) for other errors.
    pub async fn route_keys(&self, set: &str) -> Result<KeyRouter, Error> {
        let routed = RoutedSet::read(self, set).await?;
        let subscriber = new_subscriber_id();
        let (sender, mut table) = watch::channel(Table::new(&routed));
        let updater = TableUpdater {
            client: self.clone(),
            set: set.into(),
            subscriber: subscriber.clone(),
            table: sender,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(updater.run(routed)));
        let error = match table.wait_for(|it| it.is_loaded || it.watch_error.is_some()).await {
            Ok(first) if first.is_loaded => None,
            Ok(first) => first.watch_error.clone(),
            Err(_) => Some(Error::Background("the router's task failed".into())),
        };
        match error {
            Some(error) => Err(error),
            None => {
                Ok(KeyRouter { client: self.clone(), set: set.into(), subscriber, table, task })
            }
        }
    }
}

impl KeyRouter {
    /// Returns the owner of `key`. Sends no request. While the key's shard has no owner, as during a
    /// handover, waits for up to `timeout`. Cancel safe.
    ///
    /// The table may lag behind, so the worker can still reject the request. [`Self::call`] handles
    /// that.
    ///
    /// # Errors
    /// Fails if the shard still has no owner after `timeout`.
    pub async fn owner(
        &self,
        key: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Owner, RouteTimeout> {
        self.wait_for_owner(key.as_ref(), pin!(sleep(timeout))).await
    }

    /// Calls `attempt` with the owner of `key`, and returns its result. After
    /// [`AttemptError::NotOwner`] or [`AttemptError::Unreachable`], tries again as soon as the shard
    /// has another owner, or after a backoff of 50 ms to 1 s.
    ///
    /// `timeout` limits the waiting and the retries. It never cancels an attempt, whose outcome would
    /// then be unknown, so give each request a timeout of its own.
    ///
    /// # Errors
    /// - [`CallError::TimedOut`] if no owner has accepted the request within `timeout`.
    /// - [`CallError::Failed`] if an attempt returns [`AttemptError::Failed`].
    pub async fn call<T, E, F>(
        &self,
        key: impl AsRef<[u8]>,
        timeout: Duration,
        mut attempt: impl FnMut(Owner) -> F,
    ) -> Result<T, CallError<E>>
    where
        F: Future<Output = Result<T, AttemptError<E>>>,
    {
        let mut deadline = pin!(sleep(timeout));
        let mut backoff = BACKOFF_MIN;
        loop {
            let owner = self.wait_for_owner(key.as_ref(), deadline.as_mut()).await?;
            let cause = match attempt(owner.clone()).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Failed(error)) => return Err(CallError::Failed(error)),
                Err(AttemptError::NotOwner) => {
                    TimeoutCause::Rejected { owner: owner.id.to_string() }
                }
                Err(AttemptError::Unreachable(detail)) => {
                    TimeoutCause::Unreachable { owner: owner.id.to_string(), detail }
                }
            };
            let shard = owner.shard();
            let fencing_token = owner.fencing_token();
            // A call that only waits must not delay a drain.
            drop(owner);

            let mut table = self.table.clone();
            let has_moved = |table: &Table| {
                table.owner_of(key.as_ref()).is_none_or(|it| it.fencing_token() != fencing_token)
            };
            let moved = async { table.wait_for(has_moved).await.is_ok() };
            tokio::select! {
                biased;
                () = &mut deadline => return Err(self.timed_out(shard, cause).into()),
                true = moved => backoff = BACKOFF_MIN,
                () = sleep(backoff) => backoff = BACKOFF_MAX.min(backoff * 2),
            }
        }
    }

    /// Returns the error because of which the table may be outdated: the cluster rejects the router's
    /// watch, or the table is empty and the set cannot be read. The router keeps retrying.
    pub fn error(&self) -> Option<Error> {
        self.table.borrow().error()
    }

    /// Unsubscribes. If you drop the router instead, drains wait for it for another 5 s.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub async fn close(self) -> Result<(), Error> {
        drop(self.task);
        self.client.unsubscribe(&self.subscriber).await
    }

    async fn wait_for_owner(
        &self,
        key: &[u8],
        mut deadline: Pin<&mut Sleep>,
    ) -> Result<Owner, RouteTimeout> {
        let mut table = self.table.clone();
        loop {
            if let Some(owner) = table.borrow_and_update().owner_of(key) {
                return Ok(owner);
            }
            tokio::select! {
                biased;
                () = &mut deadline => break,
                Ok(()) = table.changed() => {}
            }
        }
        let table = table.borrow();
        let cause = TimeoutCause::NoOwner { error: table.error().map(Box::new) };
        Err(self.timed_out(table.shard_of(key), cause))
    }

    fn timed_out(&self, shard: u32, cause: TimeoutCause) -> RouteTimeout {
        RouteTimeout { set: self.set.clone(), shard, cause }
    }
}
