//! Checks that no route keeps a detour once the cluster has settled.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::request::GetOwnMesh;
use raptor_api::{LinkView, MeshView};
use raptor_model::NodeId;

use super::{Invariant, Verdict};
use crate::world::World;

/// The members are asked one after the other, so a link that has just come up can make their views
/// disagree for a moment.
const SETTLING_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The length of a path. Of two paths with the same cost, the path with more hops sorts first,
/// because a member may choose either.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Length {
    cost: Duration,
    hops: Reverse<u32>,
}

impl Length {
    fn extended_by(self, link: &LinkView) -> Self {
        Self {
            cost: self.cost + Duration::from_secs_f64(link.cost_ms / 1000.0),
            hops: Reverse(self.hops.0 + 1),
        }
    }
}

/// Checks that no route has more hops than the cheapest path over the links that the members have.
pub fn check_routes(world: &mut World) -> Verdict {
    let deadline = world.now + SETTLING_TIME;
    loop {
        let mut views = BTreeMap::new();
        for index in world.survivors() {
            // A rule may be removing this member right now.
            if let Ok(view) = world.ask(index, async |api| api.call(&GetOwnMesh).await)? {
                views.insert(view.id, view);
            }
        }

        let Some(detour) = views.values().find_map(|view| find_detour(view, &views)) else {
            return Ok(());
        };
        if world.now > deadline {
            return Invariant::ShortestRoutes.violated(detour);
        }
        world.wait(POLL_INTERVAL)?;
    }
}

/// Describes a route of `own` that is missing, or that has more hops than the cheapest path.
fn find_detour(own: &MeshView, views: &BTreeMap<NodeId, MeshView>) -> Option<String> {
    let cheapest = cheapest_paths(own.id, views);
    own.routes.iter().find_map(|route| {
        let Reverse(needed) = cheapest.get(&route.id)?.hops;
        let found = match route.hops {
            Some(hops) if hops <= needed => return None,
            Some(hops) => format!("a route of {hops} hops"),
            None => "no route".to_owned(),
        };
        Some(format!(
            "{} has {found} to {}, but the cheapest path has {needed}",
            own.node, route.node
        ))
    })
}

/// Returns the length of the cheapest path from `start` to each member that it can reach, by the
/// Bellman-Ford algorithm.
fn cheapest_paths(start: NodeId, views: &BTreeMap<NodeId, MeshView>) -> BTreeMap<NodeId, Length> {
    let mut lengths = BTreeMap::from([(start, Length::default())]);
    for _ in 1..views.len() {
        for view in views.values() {
            let Some(&length) = lengths.get(&view.id) else { continue };
            for link in view.links.iter().filter(|link| views.contains_key(&link.id)) {
                let candidate = length.extended_by(link);
                let best = lengths.entry(link.id).or_insert(candidate);
                *best = candidate.min(*best);
            }
        }
    }
    lengths
}
