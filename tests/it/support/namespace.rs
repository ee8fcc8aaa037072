//! Creates network namespaces that are connected by virtual cables (veth pairs). This needs root.

use std::os::fd::AsFd;
use std::time::Duration;
use std::{fs, thread};

use crate::support::run::{Invocation, Running};
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// A network namespace. An idle process keeps it alive.
pub struct Namespace {
    holder: Running,
    /// The namespace's IP address if it is part of a [`Pair`].
    pub address: &'static str,
}

/// Two namespaces with a cable between them.
pub struct Pair {
    pub left: Namespace,
    pub right: Namespace,
}

/// The command that keeps a namespace alive.
const HOLD: [&str; 3] = ["sh", "-c", "ip link set lo up && echo ready && exec tail -f /dev/null"];

/// Namespaces in a row, each connected only to the next one.
pub struct Row {
    pub places: Vec<Namespace>,
}

impl Row {
    /// Creates `count` namespaces. The cable between N and N + 1 is named `cableN` on both sides,
    /// with the addresses 10.99.N.1 and 10.99.N.2.
    ///
    /// # Panics
    /// If the kernel does not allow it.
    pub fn new(sandbox: &Sandbox, count: usize) -> Self {
        let places: Vec<_> = (0..count).map(|_| Namespace::new(sandbox, "")).collect();
        for (number, pair) in places.windows(2).enumerate() {
            let name = format!("cable{number}");
            let other = pair[1].pid();
            pair[0]
                .ip(sandbox, &format!("link add {name} type veth peer name {name} netns {other}"));
            for (end, place) in pair.iter().enumerate() {
                let address = format!("10.99.{number}.{}/24", end + 1);
                place.ip(sandbox, &format!("address add {address} dev {name}"));
                place.ip(sandbox, &format!("link set {name} up"));
            }
        }
        Self { places }
    }

    /// Disconnects the cable after the namespace `number`.
    pub fn cut(&self, sandbox: &Sandbox, number: usize) {
        self.places[number].ip(sandbox, &format!("link set cable{number} down"));
    }
}

impl Pair {
    /// Creates the pair.
    ///
    /// # Panics
    /// If the kernel does not allow it.
    pub fn new(sandbox: &Sandbox) -> Self {
        let left = Namespace::new(sandbox, "10.99.0.1");
        let right = Namespace::new(sandbox, "10.99.0.2");
        let other = right.pid();
        left.ip(sandbox, &format!("link add cable type veth peer name cable netns {other}"));
        for end in [&left, &right] {
            end.ip(sandbox, &format!("address add {}/24 dev cable", end.address));
            end.ip(sandbox, "link set cable up");
        }
        Self { left, right }
    }

    /// Disconnects the cable.
    pub fn cut(&self, sandbox: &Sandbox) {
        self.left.ip(sandbox, "link set cable down");
    }

    /// Reconnects the cable.
    pub fn mend(&self, sandbox: &Sandbox) {
        self.left.ip(sandbox, "link set cable up");
    }
}

impl Namespace {
    /// Creates a namespace without a cable.
    ///
    /// # Panics
    /// If the kernel does not allow it.
    pub fn new(sandbox: &Sandbox, address: &'static str) -> Self {
        let holder = sandbox.program("unshare").arg("-n").args(HOLD).start();
        Self { holder: wait_until_ready(holder), address }
    }

    /// Returns the id of the process that keeps the namespace alive.
    pub fn pid(&self) -> String {
        self.holder.pid().to_string()
    }

    /// Prepares a command that runs `program` in the namespace.
    pub fn enter(&self, sandbox: &Sandbox, program: &str) -> Invocation {
        sandbox.program("nsenter").args(["-t", &self.pid(), "-n", "--", program])
    }

    /// Runs `work` on a separate thread that has entered the namespace.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let path = format!("/proc/{}/ns/net", self.pid());
        thread::scope(|scope| {
            let entered = scope.spawn(move || {
                let file = fs::File::open(path).unwrap();
                let kind = rustix::thread::LinkNameSpaceType::Network;
                rustix::thread::move_into_link_name_space(file.as_fd(), Some(kind)).unwrap();
                work()
            });
            entered.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs `ip WORDS` in the namespace.
    pub fn ip(&self, sandbox: &Sandbox, words: &str) {
        self.enter(sandbox, "ip").args(words.split(' ')).success();
    }
}

/// Namespaces that are connected only in given pairs.
pub struct Shape {
    spaces: Vec<Namespace>,
}

impl Shape {
    /// Creates `count` namespaces with cables between these `pairs`.
    ///
    /// # Panics
    /// If the kernel does not allow it.
    pub fn new(sandbox: &Sandbox, count: usize, pairs: &[(usize, usize)]) -> Self {
        let spaces: Vec<_> = (0..count).map(|_| Namespace::new(sandbox, "")).collect();
        for (number, (one, other)) in pairs.iter().enumerate() {
            let left = &spaces[*one];
            let right = &spaces[*other];
            let peer = right.pid();
            left.ip(
                sandbox,
                &format!("link add to{other} type veth peer name to{one} netns {peer}"),
            );
            for (space, device, host) in [(left, other, 1), (right, one, 2)] {
                let address = format!("10.99.{}.{host}/24", number + 1);
                space.ip(sandbox, &format!("address add {address} dev to{device}"));
                space.ip(sandbox, &format!("link set to{device} up"));
            }
        }
        Self { spaces }
    }

    /// Returns the namespace with this index.
    pub fn space(&self, index: usize) -> &Namespace {
        &self.spaces[index]
    }

    /// Silently drops everything that `from` sends to `to` on their cable.
    pub fn swallow(&self, sandbox: &Sandbox, from: usize, to: usize) {
        let rules = format!(
            "table inet hole{from} {{\n chain input {{\n type filter hook input priority 0;\n \
             iifname \"to{from}\" drop\n }}\n}}\n"
        );
        self.spaces[to].enter(sandbox, "nft").args(["-f", "-"]).stdin(rules).success();
    }

    /// Undoes [`Self::swallow`].
    pub fn restore(&self, sandbox: &Sandbox, from: usize, to: usize) {
        let table = format!("hole{from}");
        let nft = self.spaces[to].enter(sandbox, "nft");
        nft.args(["delete", "table", "inet", &table]).success();
    }
}

fn wait_until_ready(mut holder: Running) -> Running {
    wait_until(Duration::from_secs(10), "a network namespace", || {
        assert!(holder.is_running(), "unshare failed: this test needs root");
        if holder.printed("ready\n") { Ok(()) } else { Err("not yet") }
    });
    holder
}
