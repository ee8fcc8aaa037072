//! The ports at members' mesh addresses that containers may reach: those that a gateway has. Pure.

use std::collections::{BTreeMap, BTreeSet};

use raptor_mesh::tun::packet::{TCP, UDP};
use raptor_model::exposure::Scope;
use raptor_model::gateway::{Listener, ListenerReport, Protocol};
use raptor_model::service::PortProtocol;
use raptor_model::{AppRecord, AppSpec, NodeId};

use crate::ingress::publish::{ListenerKey, usual_port};

/// The number of an IP protocol, and a port.
type Port = (u8, u16);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PublishedPorts {
    /// On every member.
    pub everywhere: BTreeSet<Port>,
    /// On other members, their numbers may be anybody's.
    limited: Vec<LimitedPort>,
}

/// A port with `x-machines` or `mode: host`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LimitedPort {
    port: Port,
    /// Empty: any.
    names: BTreeSet<String>,
    /// The members with a task, if only they open it.
    nodes: Option<BTreeSet<NodeId>>,
}

impl PublishedPorts {
    /// `outcomes` are those of the own gateway. A port that it chose is left out: on another member it may be
    /// anybody's.
    pub(crate) fn new<'a>(
        outcomes: impl Iterator<Item = (&'a Listener, &'a ListenerReport)>,
        apps: impl Iterator<Item = (&'a AppSpec, &'a AppRecord)>,
    ) -> Self {
        let mut limited = BTreeMap::new();
        let mut is_limited = BTreeSet::new();
        for (app, record) in apps {
            for (service, spec) in &app.services {
                let ports = spec.ports.iter();
                for port in
                    ports.filter(|it| it.limits.is_host_mode || !it.limits.members.is_empty())
                {
                    let name = ListenerKey::Published { app: &app.name, service, port }.to_string();
                    is_limited.insert(name.clone());
                    let is_on_mesh = port.host_ip.is_none_or(|ip| ip.is_unspecified())
                        && port.limits.scope != Some(Scope::Loopback);
                    let number = port.published.or(port.http.as_ref().and_then(usual_port));
                    let Some(number) = number.filter(|_| is_on_mesh) else { continue };
                    let nodes = record.observed.nodes.get(service).into_iter().flatten().copied();
                    let entry = LimitedPort {
                        port: (if port.protocol == PortProtocol::Udp { UDP } else { TCP }, number),
                        names: port.limits.members.clone(),
                        nodes: port.limits.is_host_mode.then(|| nodes.collect()),
                    };
                    limited.entry(name).or_insert(entry);
                }
            }
        }
        let open = outcomes.filter(|(it, _)| {
            it.network.is_none() && it.port.is_some() && !is_limited.contains(&it.name)
        });
        let everywhere = open.filter_map(|(listener, report)| {
            let address = report.address.filter(|address| address.ip().is_unspecified())?;
            Some((if listener.protocol == Protocol::Udp { UDP } else { TCP }, address.port()))
        });
        Self { everywhere: everywhere.collect(), limited: limited.into_values().collect() }
    }

    /// The ports that a member has besides [`Self::everywhere`].
    pub fn only_at(&self, node: NodeId, name: &str) -> impl Iterator<Item = Port> {
        let opens = move |it: &&LimitedPort| {
            (it.names.is_empty() || it.names.contains(name))
                && it.nodes.as_ref().is_none_or(|nodes| nodes.contains(&node))
        };
        self.limited.iter().filter(opens).map(|it| it.port)
    }
}
