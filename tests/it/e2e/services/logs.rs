//! Tests `raptor logs` during a rolling update and a move.

use std::collections::BTreeMap;

use rustix::process::Signal;
use serde_json::Value;

use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::support::wait::wait_until;

/// A script that prints consecutive numbers from 1, in bursts of three lines.
const COUNTER: &str = "i=0
while :; do
    for _ in 1 2 3; do i=$((i + 1)); echo \"$WORD $i\"; done
    sleep 0.05
done
";

/// Groups the texts of log lines by task.
fn by_task(lines: &[Value]) -> BTreeMap<String, Vec<String>> {
    let mut tasks: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in lines {
        tasks.entry(text(&line["task"])).or_default().push(text(&line["text"]));
    }
    tasks
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn each_line_is_followed_once_over_an_update_and_a_move() {
    let shop = Shop::new(2);
    shop.write("count.sh", COUNTER);
    let deploy = |word: &str| {
        let text = format!(
            "services:
  web:
    provider: {{type: process, options: {{command: sh count.sh, files: [count.sh]}}}}
    environment: {{WORD: {word}, RAPTOR_TEST_SANDBOX: '${{RAPTOR_TEST_SANDBOX}}'}}
"
        );
        shop.write("compose.yaml", &text);
        shop.deploy(&[]).success();
    };
    deploy("one");
    let log = |words: &[&str]| shop.sandbox.raptor(["logs", "shop/web", "-o", "json"]).args(words);
    let mut follower = log(&["-f"]).start();
    let mut last = log(&["-f", "-n", "1"]).start();
    let first = last.lines(4);
    wait_until(LIMIT, "the first task", || {
        if follower.printed("one 1\"") { Ok(()) } else { Err("nothing") }
    });
    deploy("two");
    let node = text(&shop.service("web")["nodes"][0]);
    let other = if node == "local-1" { "local-2" } else { "local-1" };
    shop.sandbox.raptor(["service", "move", "shop/web", other]).success();
    let moved = text(&shop.service("web")["tasks"][0]["id"]);
    wait_until(LIMIT, "the third task", || {
        if follower.printed(&format!("\"{moved}\"")) { Ok(()) } else { Err("nothing") }
    });
    let stored = log(&["--previous"]).success().stdout_json_lines();
    let previous = by_task(&stored);
    for lines in previous.values() {
        let last = format!("{}\"", lines.last().unwrap());
        wait_until(LIMIT, &last, || if follower.printed(&last) { Ok(()) } else { Err("not yet") });
    }
    follower.signal(Signal::INT);
    let printed = follower.finish(LIMIT).stdout_json_lines();

    let tasks = by_task(&printed);
    assert_eq!(tasks.len(), 3, "{:?}", tasks.keys());
    for (task, lines) in &tasks {
        let word = lines[0].split(' ').next().unwrap();
        let expected: Vec<String> =
            (1..=lines.len()).map(|number| format!("{word} {number}")).collect();
        assert_eq!(*lines, expected, "{task}");
    }
    // Live lines from different members are in order only if none arrives late, so check the order
    // of the stored lines instead.
    let times: Vec<String> = stored.iter().map(|line| text(&line["at"])).collect();
    assert!(times.is_sorted(), "{times:?}");

    // The stored logs of the replaced tasks have the same lines that were followed.
    assert_eq!(previous.len(), 2, "{:?}", previous.keys());
    for (task, lines) in previous {
        assert_eq!(tasks[&task], lines, "{task}");
    }

    // With `-n 1`, no line is repeated or skipped after the first one.
    let number = |line: &String| -> usize {
        let line: Value = serde_json::from_str(line).unwrap();
        text(&line["text"]).split(' ').next_back().unwrap().parse().unwrap()
    };
    let numbers: Vec<usize> = first.iter().map(number).collect();
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{numbers:?}");
}
