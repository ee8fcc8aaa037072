//! Measures the duration of `raptor --help` and `raptor version`. The baseline is starting `true`.
//! The aim is less than 20 ms.

mod support;

use std::process::Command;
use std::time::Duration;

use support::{Aim, RAPTOR, Samples, print_beside, run, time};

const COUNT: usize = 100;

fn main() {
    let baseline = Samples::of(COUNT, || time(|| drop(run(&mut Command::new("true")))));
    for argument in ["--help", "version"] {
        let samples =
            Samples::of(COUNT, || time(|| drop(run(Command::new(&*RAPTOR).arg(argument)))));
        let aim = Aim::P99(Duration::from_millis(20));
        print_beside(&format!("raptor {argument}"), &samples, ("true", &baseline), aim);
    }
}
