//! Tests how the page shows notes and commands from the journal, and how it handles the failure of
//! a member.

use std::io::Write as _;

use serde_json::json;

use crate::e2e::browser::{
    Ui, assert_console_is_empty, assert_not_reloaded, mark_page, run_in_shell,
};
use crate::support::browser::{Browser, ENTER};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// A note with characters that are special to a shell or to raptor's argument parser.
const NOTE: &str = "-h: don't touch $HOME; it's `mine`";
const REPLY: &str = "understood";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn page_shows_what_operators_do_and_survives_the_failure_of_its_member() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let browser = Browser::start();
    let _ui = Ui::open(&sandbox, &browser, &["--connect", &sandbox.socket("local-1").unwrap()]);
    mark_page(&browser);
    browser.click("Activity");
    exec_appears_with_its_outcome_but_without_its_secrets(&sandbox, &browser);
    notes_go_both_ways(&sandbox, &browser);
    assert_console_is_empty(&browser);
    sandbox.kill_machine("local-1");
    death_of_a_member_changes_row_sentence_and_title(&browser);
    note_outlives_the_member_that_signed_it(&sandbox, &browser);
    assert_not_reloaded(&browser);
}

fn exec_appears_with_its_outcome_but_without_its_secrets(sandbox: &Sandbox, browser: &Browser) {
    let exec = sandbox.raptor(["exec", "-i", "--on", "local-2", "--", "grep", "hidden-argument"]);
    exec.stdin("hidden-input").env("USER", "bob").run().status(3);
    sandbox.raptor(["secret", "set", "key"]).stdin("hidden-value").success();
    sandbox.raptor(["exec", "--", "echo", "hidden-output"]).success();
    let failed = browser.wait_for(".event:has(.bad)", "finished grep on local-2");
    assert!(failed.contains("bob@") && failed.ends_with("on 1 of 1 members"), "{failed}");
    browser.wait_for(".event:not(:has(.bad))", "finished echo on all members");
    browser.wait_for(".event", "set secret key");
    let known = browser.script("return (await import('/assets/store.js')).events.value;", &[]);
    assert!(!known.to_string().contains("hidden"), "{known}");
    browser.click("Commands");
    browser.wait_for_value("document.body.innerText.includes('finished')", &json!(false));
    browser.wait_for(".event", "set secret key");
}

fn notes_go_both_ways(sandbox: &Sandbox, browser: &Browser) {
    let mut follower = sandbox.raptor_at("local-2", ["events", "-f"]).start();
    browser.fill("Note to all operators", NOTE);
    let line = browser.wait_for(".note-form code", "mine");
    run_in_shell(sandbox, &line, "--dry-run").stdout_is(&format!("write a note: {NOTE}\n"));
    browser.press(ENTER);
    wait_until(CONVERGENCE_LIMIT, "the note on local-2", || {
        follower.printed(NOTE).then_some(()).ok_or("not yet")
    });
    let chat = sandbox.raptor_at("local-3", ["chat"]).env("USER", "ann");
    let (_chat, mut keys) = chat.start_for_typing();
    browser.wait_for(".presence li", "ann@");
    browser.wait_for(".presence li", "tester@");
    writeln!(keys, "{REPLY}").unwrap();
    browser.wait_for_all(".event.note .text", &[REPLY, NOTE]);
    browser.wait_for_value("document.querySelector('.note-form input').value", &json!(""));
}

// The member that failed is the one to which the page was connected.
fn death_of_a_member_changes_row_sentence_and_title(browser: &Browser) {
    browser.click("Members");
    browser.wait_for_all("tbody .state", &["failed", "alive", "alive"]);
    browser.click("Overview");
    browser.wait_for("h1", "local-1 has been unreachable since");
    browser.wait_for(".problems .message", "local-1 has been unreachable");
    browser.wait_for_value("document.title", &json!("(1) Overview · default · raptor"));
}

fn note_outlives_the_member_that_signed_it(sandbox: &Sandbox, browser: &Browser) {
    // A new `raptor ui` can only get the notes from the surviving members.
    let first = browser.tab();
    browser.open_tab("about:blank");
    let _ui = Ui::open(sandbox, browser, &[]);
    for tab in [browser.tab(), first] {
        browser.switch_to(&tab);
        browser.click("Activity");
        browser.wait_for_all(".event.note .text", &[REPLY, NOTE]);
        browser.wait_for_count(".event.note [title='Signed by local-1']", 1);
    }
}
