//! Builds the per-shard results in the response to a shard release.

use roster_registry::command::Rejection;
use roster_registry::names::ShardId;
use roster_wire::assignment::ReleasedView;
use roster_wire::batch::ItemFailed;

use crate::error::ApiError;

pub(crate) fn released_view(
    shard: &ShardId,
    result: Result<Result<(), Rejection>, ItemFailed>,
) -> ReleasedView {
    let mut view = ReleasedView { shard: shard.as_str().into(), ..ReleasedView::default() };
    let failed = match result {
        Ok(Ok(())) => return view,
        Ok(Err(rejection)) => {
            if let Rejection::StaleToken { current, holder } = &rejection {
                view.holder = Some(holder.as_ref().map(ToString::to_string));
                view.fencing_token = Some(*current);
            }
            ItemFailed::from(&ApiError::from(rejection))
        }
        Err(failed) => failed,
    };
    view.code = Some(failed.code);
    view.detail = Some(failed.detail);
    view.outcome = Some(failed.outcome);
    view
}
