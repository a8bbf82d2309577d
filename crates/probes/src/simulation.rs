//! The simulation's side of the macros.

use std::any::Any;
use std::cell::OnceCell;
use std::pin::Pin;

#[doc(hidden)]
pub use inventory::submit;

/// A use of [`sometimes!`](crate::sometimes) or [`may_stall!`](crate::may_stall).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    pub text: &'static str,
    pub file: &'static str,
}

inventory::collect!(Mark);

/// Returns all marks of this program, in no order.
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

/// The time for which a task stands still.
pub type Stall = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What the macros call. By default, they do nothing.
pub trait Probe {
    fn reach(&self, _: Mark) {}

    /// Returns the small value of the limit that is written as `_name`, if it has one.
    fn limit(&self, _name: &'static str) -> Option<u8> {
        None
    }

    /// Returns by how much the level of the running process is higher than that of its code.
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

/// Makes the macros on this thread call `probe`. Panics if the thread has one already.
pub fn install(probe: impl Probe + 'static) {
    let is_first = PROBE.with(|known| known.set(Box::new(probe)).is_ok());
    assert!(is_first, "a thread has one probe");
}

fn with<T>(ask: impl FnOnce(&dyn Probe) -> T) -> Option<T> {
    PROBE.with(|probe| probe.get().map(|probe| ask(&**probe)))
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
