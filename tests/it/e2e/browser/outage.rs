//! Tests the page while the owner of a volume is down, and the recovery of that volume.

use crate::e2e::browser::{Ui, assert_console_is_empty, confirm_dialog, journal, plan_of_dialog};
use crate::e2e::copies::Counter;
use crate::e2e::text;
use crate::support::browser::Browser;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn outage_looks_broken_and_its_volume_is_recovered_with_a_button() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let browser = Browser::start();
    let _ui = Ui::open(sandbox, &browser, &[]);
    browser.wait_for("h1", "2 members are running, and 1 app is ready.");

    app.cut_power();
    let headline = browser.wait_for(
        "h1",
        &format!("the state of shop/db is unknown: {} has been unreachable since", app.owner),
    );
    browser.wait_for(".tile.broken", "Tasks ready 0 of 1");
    browser.wait_for_count(".card.broken .problems > li", 1);
    sandbox.raptor(["status"]).run().status(1).stdout_contains(&format!("problem: {headline}\n"));
    sandbox.raptor(["doctor"]).run().status(1).stdout_contains(&headline);

    browser.click("Recover shop_data");
    assert!(
        plan_of_dialog(sandbox, &browser)
            .starts_with(&format!("shop/db starts on {}", app.standby))
    );
    confirm_dialog(&browser, "Recover shop_data");
    browser.wait_for(".tile:not(.broken)", "Tasks ready 1 of 1");

    let events =
        sandbox.raptor(["events", "--kind", "volume", "-o", "json"]).success().stdout_json();
    assert!(text(&events[0]["operator"]).starts_with("tester@"), "{:?}", journal(sandbox, &[]));
    assert_console_is_empty(&browser);
}
