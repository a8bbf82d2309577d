//! The background tasks of an agent, and the signals that stop them.

use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, Span};

/// Maximum time to wait for the cluster to receive a change, for example during shutdown.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Spawns the tasks of one agent and shuts them down together. Clones share the same tasks.
#[derive(Clone)]
pub(crate) struct Tasks {
    stop: CancellationToken,
    /// Signals that the agent should deregister its services when it shuts down. In that case, this
    /// token is cancelled before the `stop` token.
    leave: CancellationToken,
    tracker: TaskTracker,
    span: Span,
}

impl Tasks {
    /// Creates an empty set of tasks, whose log lines will have the fields of `span`.
    pub fn in_span(span: Span) -> Self {
        Self {
            stop: CancellationToken::new(),
            leave: CancellationToken::new(),
            tracker: TaskTracker::new(),
            span,
        }
    }

    /// Spawns a task that is cancelled when the agent stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxing the future lets tokio's task code be compiled only once.
        let task = task.boxed().instrument(self.span.clone());
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Spawns a task that shutdown waits for. The task must watch [`Self::stop_token`] itself.
    pub fn spawn_graceful(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(task.instrument(self.span.clone()));
    }

    /// Returns the token that is cancelled when the agent stops.
    pub fn stop_token(&self) -> &CancellationToken {
        &self.stop
    }

    /// Requests that the session be closed at shutdown. Closing the session deregisters all
    /// services.
    pub fn set_leaving(&self) {
        self.leave.cancel();
    }

    /// Returns whether the agent will close its session at shutdown. Otherwise, the session stays
    /// open so that a restarted agent can reuse it.
    pub fn is_leaving(&self) -> bool {
        self.leave.is_cancelled()
    }

    /// Stops all tasks and waits until they have finished.
    pub async fn shut_down(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
