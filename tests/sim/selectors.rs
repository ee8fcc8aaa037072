//! Resolves the selectors with which a history names machines, such as `m2`, `coordinator` and
//! `host-of-db`.

use std::time::Duration;

use crate::agent::Agent;
use crate::history::{parse_number, reject};
use crate::workload::App;
use crate::world::World;

impl World {
    /// Returns the index of the machine that `word` means now. After `allow-misses`, the first
    /// machine fills any vacant role.
    pub fn find(&self, word: &str) -> usize {
        let machine = self.aliases.get(word).copied().or_else(|| self.find_role(word));
        machine.unwrap_or_else(|| {
            self.miss(format!("no machine is `{word}`"));
            0
        })
    }

    /// Replaces each `{word}` with the name of that machine's member.
    pub fn with_names(&self, text: &str) -> String {
        let mut result = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('{')
            && let Some((word, after)) = after.split_once('}')
        {
            let index = self.find(word);
            // A later machine may have the name of a destroyed machine.
            let is_reused = self.machines[index + 1..]
                .iter()
                .any(|later| later.name == self.machines[index].name);
            result.extend([before, if is_reused { "gone" } else { &self.machines[index].name }]);
            rest = after;
        }
        result + rest
    }

    fn find_role(&self, word: &str) -> Option<usize> {
        let survivors = self.survivors();
        if let Some(word) = word.strip_prefix("after-") {
            let before = self.find(word);
            return survivors.iter().find(|index| **index > before).or(survivors.first()).copied();
        }
        if let Some(number) = word.strip_prefix("member-") {
            return survivors.into_iter().cycle().nth(parse_number(number));
        }
        if let Some((role, app)) = word.split_once("-of-") {
            return self.find_role_in(App::parse(app), role);
        }

        match word {
            "coordinator" => self.coordinators().first().copied(),
            "victim" => Some(self.faults.last()?.machine),
            "there" => self.last_event_on,
            _ => {
                let number = word.strip_prefix('m').and_then(|number| number.parse::<usize>().ok());
                match number {
                    Some(number) if (1..=self.machines.len()).contains(&number) => Some(number - 1),
                    _ => reject(format!("unknown machine: {word}")),
                }
            }
        }
    }

    fn find_role_in(&self, app: App, role: &str) -> Option<usize> {
        let host = self.servers(app).first()?.machine;
        match role {
            "host" => Some(host),
            "former-host" => {
                let hosts = self
                    .checker
                    .tasks
                    .events_since(Duration::ZERO, app)
                    .map(|logged| logged.machine);
                hosts
                    .filter(|machine| *machine != host)
                    .last()
                    .or_else(|| self.find_role(&format!("after-m{}", host + 1)))
            }
            "standby" => {
                let records = self.members[host].agent.as_ref().and_then(Agent::apps)?;
                let standby =
                    *records.get(app.name())?.ownership.standbys.get(&self.id(host))?.first()?;
                self.members.iter().position(|member| member.id == Some(standby))
            }
            "bystander" => self
                .survivors()
                .into_iter()
                .find(|index| *index != host && self.machines[*index].faults.borrow().is_empty()),
            _ => reject(format!("unknown role: {role}")),
        }
    }
}
