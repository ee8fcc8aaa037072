//! Routes the requests about banned addresses to their handlers.

use crate::bans::BanContext;
use crate::bans::requests::{
    add, check_protected_addresses, compare_digest, list, merge_pushed_entries, remove,
};
use crate::server::routes::Routes;

pub(super) fn routes(routes: Routes<BanContext>) -> Routes<BanContext> {
    routes
        .json(list)
        .json(add)
        .json(remove)
        .json(check_protected_addresses)
        .json(|agent, request| async move {
            merge_pushed_entries(&agent.bans, request);
            Ok(())
        })
        .json(|agent, request| async move { Ok(compare_digest(&agent.bans, &request)) })
}
