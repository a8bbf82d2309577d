//! The use of the agent's limits that normal growth can reach, for metrics, the log and `roster
//! diagnose`. docs/reference/limits.md lists them, and a test compares it with a live agent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_registry::names::TokenName;
use roster_util::limit_use::{LimitUse, NearLimits, fullest};
use roster_world::wall_ms;
use tokio::time::sleep;

const MEASURE_EVERY: Duration = Duration::from_secs(10);

/// Measures one limit. Returns `None` once the part of the agent that has the limit is gone.
type Meter = Box<dyn Fn() -> Option<LimitUse> + Send>;

/// The meters of an agent and its tenants. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct LimitMeters {
    all: Arc<Mutex<Vec<Meter>>>,
    /// The token of the tenant that adds meters through this handle.
    token: Option<TokenName>,
}

impl LimitMeters {
    /// Returns a handle for a tenant. The meters that it adds name its token.
    pub fn of_token(&self, token: &TokenName) -> Self {
        Self { all: self.all.clone(), token: Some(token.clone()) }
    }

    /// Measures a limit of `part` from now on, for as long as that exists.
    pub fn add<T: Send + Sync + 'static>(
        &self,
        part: &Arc<T>,
        measure: impl Fn(&T) -> LimitUse + Send + 'static,
    ) {
        let part = Arc::downgrade(part);
        let of_token = self.token.as_ref().map(|it| format!(" of token {it}")).unwrap_or_default();
        self.all.lock().push(Box::new(move || {
            let mut measured = measure(&*part.upgrade()?);
            measured.subject += &of_token;
            Some(measured)
        }));
    }

    /// Measures all limits. Of several with one name, such as those of each port, returns the
    /// [`fullest`].
    pub fn measure(&self) -> Vec<LimitUse> {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        self.all.lock().retain(|meter| {
            meter().map(|it| by_name.entry(it.name).or_default().push(it)).is_some()
        });
        let with_numbers = |it: LimitUse| (it.clone(), it.used, it.max);
        let closest =
            by_name.into_values().flat_map(|all| fullest(all.into_iter().map(with_numbers)));
        closest.map(|(it, ..)| it).collect()
    }

    /// Logs each limit that becomes near, until the agent stops.
    pub async fn warn_when_near(self) {
        let near = NearLimits::default();
        loop {
            sleep(MEASURE_EVERY).await;
            near.update(&self.measure(), wall_ms());
        }
    }
}
