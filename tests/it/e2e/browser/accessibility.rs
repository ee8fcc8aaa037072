//! Checks every page with axe-core, on a wide and a narrow screen and in both colour schemes.

use std::collections::BTreeSet;
use std::{env, fs};

use serde_json::json;

use crate::e2e::browser::{Ui, assert_console_is_empty, run_in_shell};
use crate::e2e::services::Shop;
use crate::support::browser::Browser;
use crate::support::sandbox::Sandbox;

/// Each page, with a selector that matches once the page has loaded completely.
const PAGES: [(&str, &str); 10] = [
    ("overview", ".verdict"),
    ("members/local-2", ".panel .reason, .panel > p.muted"),
    ("apps", "[data-name=shop]"),
    ("apps/shop", ".log div"),
    ("map", ".token"),
    ("map/local-2?view=hops&from=local-1", ".guide"),
    ("map?view=table", "[aria-label^=Routes] tbody tr"),
    ("activity", ".event.note"),
    ("simulator?hubs=2&remove=h3&kill=2", ".bars"),
    ("members", "main:not(:has(.panel)) tr.clickable"),
];

/// Pairs of screen width and colour scheme. Colours depend only on the scheme, and the layout only
/// on the width, so two screens are enough to find every violation.
const SCREENS: [(u32, &str); 2] = [(1280, "light"), (360, "dark")];
const OTHER_SCREENS: [(u32, &str); 2] = [(1280, "dark"), (360, "light")];

/// A script that returns axe-core's serious and critical violations, and also reports a page that
/// is wider than the screen.
const FIND_VIOLATIONS: &str = r#"
    const { violations } = await axe.run({ resultTypes: ["violations"] });
    const grave = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
    const faults = grave.flatMap(({ nodes }) => nodes.map((node) => `${node.html} ${node.failureSummary}`));
    const { scrollWidth, clientWidth } = document.documentElement;
    return scrollWidth > clientWidth ? [...faults, `it is ${scrollWidth} wide`] : faults;"#;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn pages_have_no_serious_faults_on_any_screen() {
    let axe = env::var("RAPTOR_TEST_AXE")
        .expect("axe-core is missing: run ./runtests.sh, which fetches it");
    let shop = Shop::new(3);
    let sandbox = &shop.sandbox;
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    sandbox.raptor(["chat", &format!("a long word: {}", "w".repeat(200))]).success();
    let browser = Browser::start();
    let ui = Ui::open(sandbox, &browser, &["--connect", &sandbox.socket("local-1").unwrap()]);
    browser.script(&fs::read_to_string(axe).unwrap(), &[]);
    let mut tour =
        Tour { browser: &browser, ui: &ui, faults: Vec::new(), commands: BTreeSet::new() };

    browser.wait_for(".verdict", "No problems");
    tour.visit_all("healthy", SCREENS);
    tour.open_dialogs(SCREENS);

    cause_problems(&shop, &browser, &ui);
    tour.visit_all("damaged", OTHER_SCREENS);
    assert!(tour.faults.is_empty(), "{}", tour.faults.join("\n"));
    assert_console_is_empty(&browser);
    tour.commands.iter().for_each(|line| assert_parses(sandbox, line));
}

/// Gives the pages problems to show: a failed member, a revision that was rolled back, a failed
/// command, and a rule that cannot be met.
fn cause_problems(shop: &Shop, browser: &Browser, ui: &Ui) {
    let sandbox = &shop.sandbox;
    sandbox.raptor(["config", "set", "fleet.paused", "true"]).success();
    sandbox.raptor(["scale", "3"]).success();
    sandbox.raptor(["exec", "--", "false"]).run().status(3);
    shop.write("server.pl", "print \"no such table\\n\"; exit 3;\n");
    shop.deploy(&[]).run().status(1);
    let is_idle = |name: &&str| shop.service("web")["nodes"][0] != *name;
    sandbox.kill_machine(["local-2", "local-3"].into_iter().find(is_idle).unwrap());
    browser.open(&ui.page("overview"));
    browser.wait_for(".problems .message", " has been unreachable since");
}

/// Asserts that raptor accepts a command line that the page shows.
fn assert_parses(sandbox: &Sandbox, line: &str) {
    run_in_shell(sandbox, &format!("{line} --help"), "").stdout_contains("Usage: raptor ");
}

/// Visits pages and dialogs, and collects their accessibility violations.
struct Tour<'a> {
    browser: &'a Browser,
    ui: &'a Ui,
    faults: Vec<String>,
    /// All commands that the pages have offered for copying.
    commands: BTreeSet<String>,
}

impl Tour<'_> {
    fn check(&mut self, what: &str, screens: [(u32, &str); 2]) {
        for (width, scheme) in screens {
            self.browser.set_screen(width, scheme);
            let faults: Vec<String> =
                serde_json::from_value(self.browser.script(FIND_VIOLATIONS, &[])).unwrap();
            self.faults
                .extend(faults.iter().map(|fault| format!("{what}, {width} {scheme}: {fault}")));
        }
        self.commands.extend(self.browser.texts(".command code"));
    }

    fn visit_all(&mut self, state: &str, screens: [(u32, &str); 2]) {
        for (page, expected) in PAGES {
            self.browser.open(&self.ui.page(page));
            self.browser.wait_for_value(
                &format!("document.querySelector({expected:?}) !== null"),
                &json!(true),
            );
            self.check(&format!("{state} {page}"), screens);
        }
    }

    fn open_dialogs(&mut self, screens: [(u32, &str); 2]) {
        self.browser.open(&self.ui.page("members/local-2"));
        for (opener, expected, closer) in [
            ("Evict local-2", "Type local-2", "Cancel"),
            ("Trace the route to local-2", " ms", "Close"),
            ("Keyboard shortcuts", "Move along the ring", "Close"),
        ] {
            self.browser.set_screen(1280, "light");
            self.browser.click(opener);
            self.browser.wait_for("dialog[open]", expected);
            self.check(opener, screens);
            self.browser.click(closer);
            self.browser.wait_for_count("dialog", 0);
        }
    }
}
