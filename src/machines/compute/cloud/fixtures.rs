//! Tests that the drivers can parse the example responses that the providers publish.

use serde_json::{Value, json};

use crate::compute::MachineSize;
use crate::compute::cloud::api::{Server, ServerState};
use crate::compute::cloud::error::{self, ErrorKind};
use crate::compute::cloud::tags::IdentityTags;
use crate::compute::cloud::{digitalocean, hetzner, linode, vultr};
use crate::compute::conformance::spec;

fn fixture(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

fn example_tags() -> IdentityTags {
    let spec = spec("web-1", 5, 6);
    IdentityTags {
        request_id: spec.request_id,
        cluster: spec.cluster,
        name: spec.name,
        host_key: Some([9; 32]),
    }
}

/// Returns the provider's example server from `fixture`, with raptor's tags added.
fn tagged(fixture: &Value) -> Value {
    let mut server = fixture["server"].clone();
    let tags = server["tags"].as_array_mut().unwrap();
    tags.extend(example_tags().to_list().into_iter().map(Value::from));
    server
}

fn address_strings(server: &Server) -> Vec<String> {
    server.addresses.iter().map(ToString::to_string).collect()
}

fn assert_size(size: &MachineSize, name: &str, numbers: [u64; 3], monthly: f64) {
    assert_eq!(size.name, name);
    assert_eq!([size.processors, size.memory_mb, size.disk_gb], numbers, "{size:?}");
    let price = size.price.as_ref().unwrap();
    assert!((price.monthly - monthly).abs() < 1e-9, "{price:?}");
}

fn assert_error_is_absent(fixture: &Value) {
    let rejection = error::parse_error_body(404, fixture["error"].to_string().as_bytes());
    assert_eq!(rejection.kind, ErrorKind::NotFound);
    assert!(
        rejection.message.to_lowercase().contains("not") || rejection.message.contains("Invalid")
    );
}

#[test]
fn digitalocean_responses_are_parsed() {
    let fixture = fixture(include_str!("../../../../tests/fixtures/digitalocean.json"));
    assert_eq!(digitalocean::parse_server(&fixture["server"]), None, "it has none of our tags");
    let server = digitalocean::parse_server(&tagged(&fixture)).unwrap();
    assert_eq!((server.id.as_str(), server.state), ("3164444", ServerState::Running));
    assert_eq!(server.tags, example_tags());
    // The private address comes first and must not be used for logins.
    assert_eq!(address_strings(&server), ["192.241.165.154", "2604:a880:0:1010::18a:a001"]);
    assert_size(&digitalocean::parse_size(&fixture["size"]), "s-1vcpu-1gb", [1, 1024, 25], 5.0);
    assert_error_is_absent(&fixture);
}

#[test]
fn hetzner_responses_are_parsed() {
    let fixture = fixture(include_str!("../../../../tests/fixtures/hetzner.json"));
    let mut labelled = fixture["server"].clone();
    for (key, value) in example_tags().to_pairs() {
        labelled["labels"][key] = json!(value);
    }
    let server = hetzner::parse_server(&labelled).unwrap();
    assert_eq!((server.id.as_str(), server.state), ("42", ServerState::Running));
    assert_eq!(server.tags, example_tags());
    assert_eq!(address_strings(&server), ["1.2.3.4", "2001:db8::1"]);
    assert_size(&hetzner::parse_size(&fixture["size"], "fsn1"), "cpx22", [2, 4096, 80], 1.0);
    assert_eq!(hetzner::parse_size(&fixture["size"], "nbg1").price, None);
    assert_error_is_absent(&fixture);
}

#[test]
fn linode_responses_are_parsed() {
    let fixture = fixture(include_str!("../../../../tests/fixtures/linode.json"));
    let server = linode::parse_server(&tagged(&fixture)).unwrap();
    assert_eq!((server.id.as_str(), server.state), ("123", ServerState::Running));
    assert_eq!(server.tags, example_tags());
    assert_eq!(address_strings(&server), ["203.0.113.1", "192.0.2.1", "c001:d00d::1337"]);
    assert_size(&linode::parse_size(&fixture["size"]), "g6-standard-2", [2, 4096, 80], 20.0);
    assert_error_is_absent(&fixture);
}

#[test]
fn vultr_responses_are_parsed() {
    let fixture = fixture(include_str!("../../../../tests/fixtures/vultr.json"));
    let server = vultr::parse_server(&tagged(&fixture)).unwrap();
    assert_eq!(server.state, ServerState::Starting);
    assert_eq!(address_strings(&server), [""; 0], "0.0.0.0 is not a usable address");
    let mut later = tagged(&fixture);
    later["status"] = json!("active");
    later["main_ip"] = json!("203.0.113.9");
    let server = vultr::parse_server(&later).unwrap();
    assert_eq!(
        (server.state, address_strings(&server)),
        (ServerState::Running, vec!["203.0.113.9".to_owned()])
    );
    assert_size(&vultr::parse_size(&fixture["size"]), "vc2-6c-16gb", [6, 16384, 320], 80.0);
    assert_error_is_absent(&fixture);
}
