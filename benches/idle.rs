//! Measures an idle agent among three members for a minute. The aim is less than 12 MB of resident
//! memory and 0.2 % of a CPU. The baseline is a process that only waits.
//!
//! Resident memory includes the mapped pages of the binary. Their number depends on how the kernel
//! reads files, and all agents on a host share them. So the agent's own memory and its proportional
//! share are printed too.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use support::process::{Memory, cpu_time, wakeups};
use support::user::User;
use support::verdict;

const MEMBERS: usize = 3;
const WINDOW: Duration = Duration::from_secs(60);
/// How long to wait before measuring. A new cluster is not idle, because its members are
/// connecting.
const SETTLE: Duration = Duration::from_secs(15);

fn main() {
    let user = User::new();
    let machines = user.spawn_local(MEMBERS);
    let mut baseline = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let mut watched = vec![("baseline: cat".to_owned(), baseline.id())];
    for machine in &machines {
        let processes = machine.processes();
        let [supervisor, agent] = processes[..] else { panic!("{processes:?}") };
        watched.push((format!("agent {}", machine.name()), agent));
        watched.push((format!("  its supervisor {}", machine.name()), supervisor));
    }
    thread::sleep(SETTLE);
    let sample = |(_, pid): &(String, u32)| (cpu_time(*pid), wakeups(*pid));
    let before: Vec<_> = watched.iter().map(sample).collect();
    thread::sleep(WINDOW);
    println!("{:<28}  resident   its own   share  processor  wakeups", "");
    for (process, (time_before, wakeups_before)) in watched.iter().zip(before) {
        let (time, wakeups) = sample(process);
        let spent = time.saturating_sub(time_before);
        let percent = 100.0 * spent.as_secs_f64() / WINDOW.as_secs_f64();
        let wakeups = (wakeups - wakeups_before) / WINDOW.as_secs();
        let Memory { resident, own, proportional } = Memory::of(process.1);
        let met = if process.0.starts_with("agent") {
            verdict(resident < 12.0 && percent < 0.2, "12 MB, 0.2 %")
        } else {
            String::new()
        };
        println!(
            "{:<28} {resident:6.1} MB {own:6.1} MB {proportional:4.1} MB {percent:8.3} % \
             {wakeups:5}/s  {met}",
            process.0
        );
    }
    baseline.kill().unwrap();
    baseline.wait().unwrap();
}
