//! The interface between the macros and the simulator.

use std::any::Any;
use std::cell::OnceCell;
use std::pin::Pin;

#[doc(hidden)]
pub use inventory::submit;

/// A call site of [`sometimes!`](crate::sometimes) or [`may_stall!`](crate::may_stall).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    pub text: &'static str,
    pub file: &'static str,
}

inventory::collect!(Mark);

/// Returns all call sites of `sometimes!` and `may_stall!` in this binary, in no particular order.
pub fn marks() -> impl Iterator<Item = Mark> {
    inventory::iter::<Mark>().copied()
}

#[doc(hidden)]
#[macro_export]
macro_rules! mark {
    ($text:literal) => {{
        const MARK: $crate::simulation::Mark =
            $crate::simulation::Mark { text: $text, file: file!() };
        $crate::simulation::submit!(MARK);
        MARK
    }};
}

/// A future that completes when a stalled task may continue.
pub type Stall = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The callbacks that the macros invoke. The default implementations do nothing.
pub trait Probe {
    fn reach(&self, _: Mark) {}

    /// Returns a reduced value for a limit, or `None` to keep the normal value. `_name` identifies
    /// the limit: it is the argument of the `limit!` macro, converted to a string.
    fn limit(&self, _name: &'static str) -> Option<u8> {
        None
    }

    /// Returns an offset that is added to the cluster version that this binary supports. A nonzero
    /// offset makes the node simulate a later release.
    fn versions_ahead(&self) -> u32 {
        0
    }

    fn stall(&self, _: Mark) -> Option<Stall> {
        None
    }

    fn observe(&self, _: &dyn Any) {}
}

thread_local! {
    static PROBE: OnceCell<Box<dyn Probe>> = const { OnceCell::new() };
}

/// Installs `probe` for the current thread. This crate's macros, such as `sometimes!`, then call
/// the probe. Panics if the thread already has a probe.
pub fn install(probe: impl Probe + 'static) {
    let is_first = PROBE.with(|cell| cell.set(Box::new(probe)).is_ok());
    assert!(is_first, "this thread already has a probe");
}

fn with<T>(call: impl FnOnce(&dyn Probe) -> T) -> Option<T> {
    PROBE.with(|probe| probe.get().map(|probe| call(&**probe)))
}

#[doc(hidden)]
pub fn reach(mark: Mark) {
    with(|probe| probe.reach(mark));
}

#[doc(hidden)]
pub fn limit<T: From<u8>>(name: &'static str, usual: T) -> T {
    with(|probe| probe.limit(name)).flatten().map_or(usual, T::from)
}

#[doc(hidden)]
pub fn versions_ahead() -> u32 {
    with(|probe| probe.versions_ahead()).unwrap_or(0)
}

#[doc(hidden)]
pub async fn stall(place: Mark) {
    if let Some(stall) = with(|probe| probe.stall(place)).flatten() {
        reach(place);
        stall.await;
    }
}

#[doc(hidden)]
pub fn observe<E: Any>(event: impl FnOnce() -> E) {
    with(|probe| probe.observe(&event()));
}
