use roster_registry::lock::{LockQueue, LockRequest, Mode};
use roster_types::names::{LockKind, LockName};

use crate::lock::{
    CANDIDATES_SHOWN, CandidateView, ElectionView, HOLDERS_SHOWN, LockMode, LockRequestView,
    LockView,
};
use crate::scalar::Text;

impl From<Mode> for LockMode {
    fn from(value: Mode) -> Self {
        match value {
            Mode::Exclusive => Self::Exclusive,
            Mode::Shared => Self::Shared,
        }
    }
}

impl From<LockMode> for Mode {
    fn from(value: LockMode) -> Self {
        match value {
            LockMode::Exclusive => Self::Exclusive,
            LockMode::Shared => Self::Shared,
        }
    }
}

impl LockRequestView {
    pub fn new(kind: LockKind, lock_request: &LockRequest) -> Self {
        let session = Text(lock_request.by.session);
        let fencing_token = lock_request.fencing_token;
        let (owner, mode, value) = match kind {
            LockKind::Lock => {
                (Some(lock_request.by.owner.to_string()), Some(lock_request.mode.into()), None)
            }
            LockKind::Election => (None, None, Some(lock_request.value.to_string())),
        };
        Self { session, owner, mode, value, fencing_token }
    }
}

impl LockView {
    pub fn new(name: &LockName, lock: &LockQueue) -> Self {
        let shown = lock.holders().take(HOLDERS_SHOWN);
        Self {
            name: name.as_str().into(),
            holders: shown
                .map(|lock_request| LockRequestView::new(LockKind::Lock, lock_request))
                .collect(),
            holding: lock.holding(),
            waiting: lock.waiting(),
            revision: lock.revision,
        }
    }
}

impl ElectionView {
    pub fn new(name: &LockName, lock: &LockQueue) -> Self {
        let candidates = lock.waiters().take(CANDIDATES_SHOWN).map(|candidate| CandidateView {
            session: Text(candidate.by.session),
            value: candidate.value.to_string(),
        });
        Self { candidates: candidates.collect(), ..Self::without_candidates(name, lock) }
    }

    /// Creates the view of an election without its candidates, for the list of elections.
    pub fn without_candidates(name: &LockName, lock: &LockQueue) -> Self {
        let leader = lock.holders().next();
        Self {
            name: name.as_str().into(),
            leader: leader.map(|leader| Text(leader.by.session)),
            value: leader.map(|leader| leader.value.to_string()),
            fencing_token: leader.and_then(|leader| leader.fencing_token),
            candidates: Vec::new(),
            waiting: lock.waiting(),
            revision: lock.revision,
        }
    }
}
