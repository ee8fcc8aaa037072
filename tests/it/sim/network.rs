//! Packets and streams between the simulated agents.

use rand::RngExt;
use raptor_mesh::gossip::GossipOutput;
use raptor_model::Timestamp;
use raptor_store::document::{Batch, agreed};

use crate::sim::world::{Event, World};

/// A message.
#[derive(Debug, Clone)]
pub enum Mail {
    /// A packet, which can be lost.
    Packet(Vec<u8>),
    Request(Vec<u8>),
    Response(Vec<u8>),
    /// New batches that a member sends by itself.
    Push(Vec<Batch>),
    Batches(Vec<Batch>),
    /// The messages of a comparison of two documents, in this order.
    Offer(Vec<u8>),
    Summary(Vec<u8>),
    Differences(Vec<u8>),
    Wanted(Vec<u8>),
}

impl World {
    pub fn post(&mut self, from: usize, to: usize, mail: Mail) {
        let is_lost = matches!(mail, Mail::Packet(_)) && self.random.random_bool(self.weather.loss);
        if !is_lost && self.reaches(from, to) {
            let delay = self.random.random_range(1..=self.weather.delay_ms);
            self.plan(delay, Event::Deliver { to, from, mail });
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.machines[from].part == self.machines[to].part
            && !self.weather.one_way.contains(&(from, to))
    }

    /// The clock that a machine uses for its document: its own, or that of most machines that it reaches.
    pub fn document_clock(&self, who: usize) -> Timestamp {
        agreed(self.machines[who].wall(self.now), self.neighbours_clocks(who))
    }

    fn neighbours_clocks(&self, who: usize) -> Vec<Timestamp> {
        let is_neighbour = |other: usize| {
            other != who && self.machines[other].agent.is_some() && self.reaches(other, who)
        };
        let others = (0..self.machines.len()).filter(|other| is_neighbour(*other));
        others.map(|other| self.machines[other].wall(self.now)).collect()
    }

    pub fn deliver(&mut self, to: usize, from: usize, mail: Mail) {
        if !self.reaches(from, to) {
            return;
        }
        let (now, source) = (self.now, self.machines[from].id());
        let wall = self.document_clock(to);
        let salt = self.random.random();
        let Some(agent) = &mut self.machines[to].agent else { return };
        match mail {
            Mail::Packet(packet) => agent.gossip.handle_packet(now, source, &packet),
            Mail::Request(request) => {
                if let Ok(response) = agent.gossip.handle_exchange_request(now, source, &request) {
                    self.post(to, from, Mail::Response(response));
                }
            }
            Mail::Response(response) => {
                let next = agent.gossip.handle_exchange_response(now, source, &response);
                if let Ok(Some(next)) = next {
                    self.post(to, from, Mail::Request(next));
                }
            }
            Mail::Push(batches) if agent.document.lacks_earlier(&batches) => {
                let offer = agent.document.offer(wall);
                return self.post(to, from, Mail::Offer(offer));
            }
            Mail::Push(batches) | Mail::Batches(batches) => return self.receive(to, from, batches),
            Mail::Offer(offer) => {
                let summary = agent.document.summarise(&offer, wall, salt).unwrap();
                if !summary.is_empty() {
                    self.post(to, from, Mail::Summary(summary));
                }
                return;
            }
            Mail::Summary(summary) => {
                let request = agent.document.request(&summary).unwrap();
                return self.post(to, from, Mail::Differences(request.message));
            }
            Mail::Differences(request) => {
                let answer = agent.document.answer(&request).unwrap();
                self.post(to, from, Mail::Batches(answer.batches));
                return self.post(to, from, Mail::Wanted(answer.wanted));
            }
            Mail::Wanted(wanted) => {
                let batches = agent.document.wanted(&wanted).unwrap();
                return self.post(to, from, Mail::Batches(batches));
            }
        }
        self.flush(to);
    }

    /// Updates are only accepted from members, and are saved before they have any effect.
    fn receive(&mut self, to: usize, from: usize, batches: Vec<Batch>) {
        let (me, source) = (self.machines[to].id(), self.machines[from].id());
        let wall = self.document_clock(to);
        let machine = &mut self.machines[to];
        let Some(agent) = &mut machine.agent else { return };
        let members = &agent.records().members;
        if machine.disk_full || members.contains_key(&me) && !members.contains_key(&source) {
            return;
        }
        let received = agent.document.receive(batches, wall).batches;
        agent.document.commit(&received);
        if !received.is_empty() {
            machine.disk.extend(received);
            self.changed(to);
        }
    }

    pub fn sync(&mut self, who: usize) {
        let wall = self.document_clock(who);
        // Without neighbours its own clock may be behind.
        let is_clock_known = !self.neighbours_clocks(who).is_empty();
        let machine = &mut self.machines[who];
        let run = machine.run;
        let Some(agent) = &mut machine.agent else { return };
        // What it wrote while its clock was ahead gets the right time.
        if is_clock_known
            && !machine.disk_full
            && agent.document.redate(&machine.key, wall).unwrap_or(false)
        {
            machine.disk = agent.document.batches().cloned().collect();
        }
        let offer = agent.document.offer(wall);
        let known: Vec<_> = agent.records().members.keys().copied().collect();
        let others: Vec<usize> =
            known.iter().filter_map(|node| self.index.get(node).copied()).collect();
        let others: Vec<usize> = others.into_iter().filter(|other| *other != who).collect();
        if !others.is_empty() {
            let to = others[self.random.random_range(0..others.len())];
            self.post(who, to, Mail::Offer(offer));
        }
        self.plan(4_000, Event::Sync(who, run));
    }

    pub fn time_out(&mut self, who: usize) {
        let now = self.now;
        let Some(agent) = &mut self.machines[who].agent else { return };
        agent.armed = None;
        if agent.gossip.poll_timeout().is_some_and(|due| due <= now) {
            agent.gossip.handle_timeout(now);
        }
        self.flush(who);
    }

    /// Processes the outputs of gossip.
    pub fn flush(&mut self, who: usize) {
        let now = self.now;
        let machine = &mut self.machines[who];
        let run = machine.run;
        let Some(agent) = &mut machine.agent else { return };
        let (mut mails, mut is_news) = (Vec::new(), false);
        while let Some(output) = agent.gossip.poll_output() {
            match output {
                GossipOutput::Send { to, packet } => mails.push((to, Mail::Packet(packet))),
                GossipOutput::WantExchange { with } => {
                    mails.push((with, Mail::Request(agent.gossip.exchange_request())));
                }
                GossipOutput::StatusChanged { .. } => is_news = true,
                GossipOutput::FactsChanged { .. } | GossipOutput::OwnFacts(_) => {}
            }
        }
        let due = agent.gossip.poll_timeout().map(|due| due.max(now));
        if let Some(due) = due.filter(|due| agent.armed.is_none_or(|armed| *due < armed)) {
            agent.armed = Some(due);
            let after = u64::try_from(due.since(now).as_nanos().div_ceil(1_000_000)).unwrap();
            self.plan(after, Event::Gossip(who, run));
        }
        for (to, mail) in mails {
            if let Some(to) = self.index.get(&to).copied() {
                self.post(who, to, mail);
            }
        }
        if is_news {
            self.round_soon(who, 20);
        }
    }
}
