//! Tests that a deploy does not finish while only one member has its files.

use std::fs;

use raptor_api::ApiClient;
use raptor_api::request::{HasSecondCopy, ListProjectFiles};

use crate::e2e::services::{LIMIT, Shop};
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn deploy_waits_until_a_second_member_has_the_project_files() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    // A file in place of this directory makes the downloads of local-2 fail.
    let packs = sandbox.machine("local-2").join("services/packs");
    fs::create_dir_all(&packs).unwrap();
    fs::remove_dir(&packs).unwrap();
    fs::write(&packs, "").unwrap();

    shop.write_web("one", 1, "    x-machines: [local-1]\n");
    let file = sandbox.path().join("shop/compose.yaml");
    let deploy = sandbox.raptor_at("local-1", ["deploy", "--yes"]).arg(file).start();
    let manifest = wait_until(LIMIT, "the revision to become ready", || {
        let app = sandbox.document_at("local-1")["apps"]["shop"].take();
        let revision = app["desired"].as_str().unwrap_or_default();
        let Some(json) = app["revisions"][revision].as_str() else { return Err(app) };
        let spec: raptor_model::AppSpec = serde_json::from_str(json).unwrap();
        if app["accepted"].is_object() { Ok(spec.manifest.unwrap()) } else { Err(app) }
    });

    let client = |name| ApiClient::new(&sandbox.machine(name).join("agent/agent.sock")).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let request = HasSecondCopy { manifest: manifest.clone() };
    assert!(!runtime.block_on(client("local-1").call(&request)).unwrap());

    fs::remove_file(&packs).unwrap();
    deploy.finish(LIMIT).status(0);
    let copied = runtime.block_on(client("local-2").call(&ListProjectFiles)).unwrap();
    assert!(copied.contains(&manifest) && copied.len() == 2, "{copied:?}");
}
