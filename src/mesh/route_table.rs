//! This machine's routes, and when they are computed.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::ops::Deref;
use std::time::Duration;

use raptor_model::Moment;

use crate::core::Mesh;
use crate::metric::Metric;
use crate::output::MeshOutput;
use crate::route::{self, Routes};

/// The routes to all reachable members.
pub(super) struct RouteTable {
    routes: Routes,
    /// Whether others' links have changed since the last computation.
    is_stale: bool,
    /// Earliest time for the next computation caused by others' changes, and the current pause between two.
    due: Moment,
    pause: Duration,
}

impl Deref for RouteTable {
    type Target = Routes;

    fn deref(&self) -> &Routes {
        &self.routes
    }
}

impl RouteTable {
    pub(super) fn new(now: Moment) -> Self {
        Self { routes: Routes::new(), is_stale: false, due: now, pause: Duration::ZERO }
    }

    /// Lets the routes be computed again soon.
    pub(super) fn invalidate(&mut self) {
        self.is_stale = true;
    }

    /// Sets new routes. Returns whether packets to any member take another first hop.
    fn replace(&mut self, routes: Routes) -> bool {
        let is_same = routes.len() == self.routes.len()
            && routes
                .iter()
                .zip(&self.routes)
                .all(|((one, new), (other, old))| one == other && new.first_hop == old.first_hop);
        self.routes = routes;
        self.is_stale = false;
        !is_same
    }

    #[cfg(test)]
    pub(super) fn get_mut(&mut self, destination: &Ipv6Addr) -> Option<&mut route::Route> {
        self.routes.get_mut(destination)
    }
}

impl Mesh {
    /// The metrics of this machine's links: for each the worse of its two ends, so that both ends use the
    /// same value.
    pub(super) fn link_metrics(&self) -> BTreeMap<Ipv6Addr, Metric> {
        let metric = |peer: &Ipv6Addr| {
            let live = self.links.active(*peer)?;
            let own = live.metric();
            let theirs =
                self.link_state.db().get(*peer).map(|state| state.neighbours.get(&self.own));
            let metric = match theirs {
                Some(Some(theirs)) => own.worse(*theirs),
                Some(None) if live.was_named => own.suspected(),
                _ => own,
            };
            Some((*peer, metric))
        };
        self.links.live().iter().filter_map(metric).collect()
    }

    /// Recomputes the routes and updates what depends on them.
    pub(super) fn refresh_routes(&mut self, now: Moment) {
        let links = self.link_metrics();
        let mut routes = route::compute(self.own, &links, self.link_state.db(), &self.routes);
        // Another member may advertise a neighbour that this machine does not know yet. There is no route to
        // it.
        routes.retain(|destination, _| self.links.contains_key(destination));
        if self.routes.replace(routes) {
            let hops =
                self.routes.iter().map(|(destination, route)| (*destination, route.first_hop));
            self.plane.set_routes(hops);
            self.outputs.push_back(MeshOutput::RoutesChanged);
        }
        if !self.queue.is_empty() {
            self.release_waiting(now);
        }
        self.schedule_explore(now);
        self.schedule_discovery(now);
    }

    /// Recomputes the routes after others' links have changed, less often while they keep changing. Returns
    /// the next due time if it has to wait.
    pub(super) fn refresh_stale_routes(&mut self, now: Moment) -> Option<Moment> {
        if !self.routes.is_stale {
            return None;
        }
        if now < self.routes.due {
            return Some(self.routes.due);
        }
        let (least, most) = (self.settings.flood_delay, self.settings.route_pause_max);
        let calm = now.since(self.routes.due) >= most;
        self.routes.pause = if calm { least } else { (self.routes.pause * 2).clamp(least, most) };
        self.routes.due = now + self.routes.pause;
        self.refresh_routes(now);
        None
    }
}
