//! Routes the requests about banned addresses to their handlers.

use crate::bans::BanContext;
use crate::bans::requests::{add, check, compare, list, push, remove};
use crate::server::routes::Routes;

pub(super) fn routes(routes: Routes<BanContext>) -> Routes<BanContext> {
    routes
        .json(list)
        .json(add)
        .json(remove)
        .json(check)
        .json(|agent, request| async move {
            push(&agent.bans, request);
            Ok(())
        })
        .json(|agent, request| async move { Ok(compare(&agent.bans, &request)) })
}
