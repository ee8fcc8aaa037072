//! Tests requests from the gateway of another host, which travel through both agents and the mesh.

use raptor_api::ApiClient;
use raptor_gateway::client::GatewayClient;
use raptor_model::gateway::RoutingTablePart;
use serde_json::json;

use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::get;
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn gateway_reaches_the_tasks_of_another_member() {
    let shop = Shop::new(2);
    shop.write_web("far", 1, "    x-machines: [local-1]\n");
    shop.deploy(&[]).success();
    let socket = |name| shop.sandbox.machine(name).join("agent/agent.sock");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = runtime.block_on(async {
        let owner = ApiClient::new(&socket("local-1")).unwrap();
        owner.status().await.unwrap().node
    });

    // Members on the same host share a gateway, so start a second gateway to simulate another host.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    runtime.spawn(async move { raptor_gateway::run(&path, false, false).await.unwrap() });
    let client = GatewayClient::new(directory.path());
    wait_until(LIMIT, "the second gateway", || {
        runtime.block_on(client.status()).map(drop).map_err(|error| error.to_string())
    });
    let address = json!({"node": node, "port": "shop/web:8000/tcp", "agent": socket("local-2")});
    let listeners: RoutingTablePart =
        serde_json::from_value(json!({"cluster": "test", "listeners": [{
        "name": "web", "address": "127.0.0.1", "protocol": "tcp", "routes": [{
            "service": "web", "backends": [{"task": "far", "address": address}]}]}]}))
        .unwrap();
    let reports = runtime.block_on(client.put_part("test", &listeners)).unwrap();
    let port = reports[0].address.unwrap().port();
    for _ in 0..20 {
        assert!(get(port).unwrap().starts_with("far "));
    }
}
