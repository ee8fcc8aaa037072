//! Tests the drivers with raptor's default settings, on accounts that nobody has prepared.

use std::time::Instant;

use raptor_api::error::format_error_chain;
use raptor_sys::retry::retry_until;
use serde_json::Value;

use super::shared::cloud::faults::Fault;
use super::shared::cloud::world::Group;
use super::*;
use crate::executor::destroy::instance::destroy_instance;

/// A provider's stub, and a driver that has the settings of the built-in compute type.
struct Account {
    driver: &'static str,
    stub: Stub,
    cloud: CloudDriver,
    spec: MachineSpec,
}

impl Account {
    /// Opens an account at the provider `driver`. `named` are the settings that the user has made.
    async fn new(driver: &'static str, named: &Value) -> Self {
        Self::with_policy(driver, named, policy()).await
    }

    async fn with_policy(driver: &'static str, named: &Value, policy: RetryPolicy) -> Self {
        let (_, dialect) = PROVIDERS.into_iter().find(|(name, _)| *name == driver).unwrap();
        let stub = Stub::start(dialect, Weather::fair()).await;
        let path =
            format!("{}/../../compute_types/{driver}/module.toml", env!("CARGO_MANIFEST_DIR"));
        let module: Value = toml::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
        let mut settings = module["config"].as_object().unwrap().clone();
        settings.extend(named.as_object().unwrap().clone());
        settings.insert("api".to_owned(), json!(stub.api()));
        let settings = serde_json::from_value(Value::Object(settings)).unwrap();
        // No fault of these tests depends on a timeout.
        let policy = RetryPolicy { silence_timeout: Duration::from_secs(30), ..policy };
        let cloud = open_with("mine", driver, settings, environment(), policy).unwrap();
        Self { driver, stub, cloud, spec: spec("web-1", fresh_cluster()) }
    }

    async fn create(&self) -> Machine {
        let created = self.cloud.create(&self.spec).await;
        created.unwrap_or_else(|error| panic!("{}: {}", self.driver, described(&error)))
    }

    /// Returns the message and the hint with which creating a machine fails.
    async fn create_error(&self) -> String {
        described(&self.cloud.create(&self.spec).await.expect_err(self.driver))
    }

    /// Destroys the machine by its request, as a rollback and other members do.
    async fn destroy(&self) -> Result<(), String> {
        let destroyed = destroy_instance(&self.cloud, self.spec.request_id, None).await;
        destroyed.map(drop).map_err(|error| described(&error))
    }

    /// Returns the last create request that has succeeded.
    fn order(&self) -> Value {
        self.stub.world().servers.last().unwrap().order.clone()
    }

    fn location(&self) -> String {
        self.stub.world().servers.last().unwrap().location.clone()
    }

    fn name_at_provider(&self) -> String {
        format!("web-1-{}", self.spec.request_id)
    }

    fn assert_nothing_left(&self) {
        assert_eq!(self.stub.rented("raptor-"), 0, "{}", self.driver);
        assert_eq!(self.stub.world().groups.len(), 0, "{}", self.driver);
        assert_no_violations(&self.stub);
    }
}

fn described(error: &ComputeError) -> String {
    format!("{}; hint: {}", format_error_chain(error), error.hint())
}

/// The first two locations that each driver tries.
const LOCATIONS: [(&str, &str, &str); 5] = [
    ("digitalocean", "fra1", "ams3"),
    ("ec2", "subnet-a", "subnet-b"),
    ("hetzner", "fsn1", "nbg1"),
    ("linode", "eu-central", "de-fra-2"),
    ("vultr", "fra", "ams"),
];

#[tokio::test]
async fn default_location_is_used_while_it_has_capacity() {
    for (driver, first, _) in LOCATIONS {
        let account = Account::new(driver, &json!({})).await;
        account.create().await;
        assert_eq!(account.location(), first);
        account.destroy().await.unwrap();
        account.assert_nothing_left();
    }
}

#[tokio::test]
async fn sold_out_or_closed_default_location_gets_an_alternative() {
    for (driver, first, second) in LOCATIONS {
        for is_sold_out in [true, false] {
            let account = Account::new(driver, &json!({})).await;
            if is_sold_out {
                account.stub.world().sold_out.insert(first.to_owned());
            } else {
                account.stub.world().not_offering.insert(first.to_owned());
            }
            account.create().await;
            assert_eq!(account.location(), second);
            assert_eq!(account.stub.rented("raptor-"), 1);
        }
    }
}

#[tokio::test]
async fn default_location_that_drops_the_server_gets_an_alternative() {
    for (driver, first, second) in LOCATIONS {
        let account = Account::new(driver, &json!({})).await;
        account.stub.world().dropping.insert(first.to_owned());
        account.create().await;
        assert_eq!(account.location(), second);
        assert_eq!(account.stub.rented("raptor-"), 1, "{driver}");
        account.destroy().await.unwrap();
        account.assert_nothing_left();
    }
}

#[tokio::test]
async fn named_region_or_network_is_never_overridden() {
    for (driver, first, _) in LOCATIONS {
        let named = match driver {
            "ec2" => vec![json!({"network": first})],
            "hetzner" => vec![json!({"region": first})],
            _ => vec![json!({"region": first}), json!({"network": "7"})],
        };
        for named in named {
            let account = Account::new(driver, &named).await;
            account.stub.world().sold_out.insert(first.to_owned());
            let error = account.create_error().await;
            assert!(error.contains("sold out"), "{driver}: {error}");
            assert_eq!(account.stub.world().create_requests, 1, "{driver}");
            account.assert_nothing_left();
        }
    }
}

#[tokio::test]
async fn hetzner_network_is_kept_in_another_location_of_its_zone() {
    let account = Account::new("hetzner", &json!({"network": "7"})).await;
    account.stub.world().sold_out.insert("fsn1".to_owned());
    account.create().await;
    assert_eq!(account.location(), "nbg1");
    assert_eq!(account.order()["networks"], json!([7]));
}

#[tokio::test]
async fn error_gives_the_reason_of_each_location() {
    let account = Account::new("hetzner", &json!({})).await;
    account.stub.world().sold_out.extend(["fsn1".to_owned(), "hel1".to_owned()]);
    account.stub.world().not_offering.insert("nbg1".to_owned());
    let error = account.create_error().await;
    for part in ["fsn1, hel1: ", "server location disabled", "nbg1: ", "unsupported location"] {
        assert!(error.contains(part), "{error}");
    }
}

#[tokio::test]
async fn catalog_offers_only_sizes_that_can_be_ordered_in_the_region() {
    for driver in ["digitalocean", "hetzner", "vultr"] {
        let account = Account::new(driver, &json!({"region": "eu-1"})).await;
        let sizes = account.cloud.catalog().await.unwrap().unwrap().sizes;
        let numbers: String = sizes.iter().filter_map(|size| size.name.chars().last()).collect();
        assert_eq!(numbers, "123", "{driver}");
    }
}

#[tokio::test]
async fn ec2_instance_gets_an_open_group_and_a_public_address_in_any_subnet() {
    let policy = RetryPolicy { ready: Duration::from_secs(3), ..policy() };
    for named in [json!({}), json!({"network": "subnet-own"})] {
        let account = Account::with_policy("ec2", &named, policy).await;
        assert!(account.create().await.access.is_some());
        assert_eq!(account.stub.admitted(), ["-1 from 0.0.0.0/0", "-1 from ::/0"]);

        // Another member knows the machine only by its request.
        let other = cloud("ec2", &account.stub);
        destroy_instance(&other, account.spec.request_id, None).await.unwrap();
        account.assert_nothing_left();
    }
}

#[tokio::test]
async fn ec2_group_that_the_user_named_is_used_as_it_is() {
    let account = Account::new("ec2", &json!({"firewall": "sg-own"})).await;
    account.stub.world().groups.push(Group {
        id: "sg-own".to_owned(),
        name: "office".to_owned(),
        vpc: "vpc-default".to_owned(),
        rules: vec!["tcp from 192.0.2.0/24".to_owned()],
        found_at: Instant::now(),
    });
    account.create().await;
    account.destroy().await.unwrap();
    assert_eq!(account.stub.admitted(), ["tcp from 192.0.2.0/24"]);
    assert_eq!(account.stub.world().groups.len(), 1);
}

#[tokio::test]
async fn ec2_group_is_deleted_even_if_its_instance_is_already_gone() {
    let account = Account::new("ec2", &json!({})).await;
    account.create().await;
    assert_eq!(account.stub.world().groups.len(), 1);
    account.stub.world().servers[0].gone_at = Some(Instant::now() + Duration::from_millis(300));
    account.destroy().await.unwrap();
    account.assert_nothing_left();
}

#[tokio::test]
async fn ec2_disk_is_larger_than_the_image_and_goes_with_the_instance() {
    for (named, expected) in [(json!({}), "25"), (json!({"disk_gb": 100}), "100")] {
        let account = Account::new("ec2", &named).await;
        account.create().await;
        let order = account.order();
        assert_eq!(order["BlockDeviceMapping.1.DeviceName"], "/dev/xvda");
        assert_eq!(order["BlockDeviceMapping.1.Ebs.VolumeSize"], expected);
        assert_eq!(order["BlockDeviceMapping.1.Ebs.DeleteOnTermination"], "true");
    }
}

#[tokio::test]
async fn ec2_account_without_a_default_vpc_is_told_to_name_a_subnet() {
    let account = Account::new("ec2", &json!({})).await;
    account.stub.world().has_default_vpc = false;
    let error = account.create_error().await;
    assert!(error.contains("no default VPC") && error.contains("`network`"), "{error}");
    account.assert_nothing_left();
}

#[tokio::test]
async fn linode_network_and_firewall_work_with_every_account_setting() {
    for setting in [
        Some("legacy_config_only"),
        Some("legacy_config_default_but_linode_allowed"),
        Some("linode_default_but_legacy_config_allowed"),
        Some("linode_only"),
        None,
    ] {
        for named in [json!({}), json!({"network": "4711", "firewall": "4712"})] {
            let account = Account::new("linode", &named).await;
            account.stub.world().linode_interfaces = setting;
            account.create().await;
            let order = account.order().to_string();
            for part in ["\"subnet_id\":4711", "\"firewall_id\":4712"] {
                assert_eq!(order.contains(part), named != json!({}), "{setting:?}: {order}");
            }
        }
    }
}

#[tokio::test]
async fn vultr_image_is_debian_13_or_an_application_or_a_snapshot() {
    let snapshot = "5359435d-28b9-4a6e-9c1f-3e7d1b2a4c55";
    for (named, key, expected) in [
        (json!({"image": snapshot}), "snapshot_id", json!(snapshot)),
        (json!({"image": "docker"}), "image_id", json!("docker")),
        (json!({}), "os_id", json!(2625)),
    ] {
        let account = Account::new("vultr", &named).await;
        account.create().await;
        assert_eq!(account.order()[key], expected);
    }
}

#[tokio::test]
async fn gpu_droplet_is_found_and_listed() {
    let account = Account::new("digitalocean", &json!({"size": "gpu-h100x1-80gb"})).await;
    let machine = account.create().await;
    let with_other_size = cloud("digitalocean", &account.stub);
    assert_eq!(with_other_size.list(machine.cluster).await.unwrap(), [machine]);
    account.destroy().await.unwrap();
    account.assert_nothing_left();
}

#[tokio::test]
async fn locked_server_is_deleted_once_it_unlocks() {
    for (driver, _) in PROVIDERS {
        let account = Account::new(driver, &json!({})).await;
        account.create().await;
        account.stub.world().locked_deletions = 3 * policy().requests.attempts;
        account.destroy().await.unwrap();
        account.assert_nothing_left();
    }
}

#[tokio::test]
async fn server_that_cannot_be_deleted_is_named() {
    let impatient = RetryPolicy { removal: Duration::from_millis(300), ..policy() };
    for (driver, _) in PROVIDERS {
        let account = Account::with_policy(driver, &json!({}), impatient).await;
        account.create().await;
        account.stub.world().locked_deletions = u32::MAX;
        let error = account.destroy().await.unwrap_err();
        for part in [&account.name_at_provider(), "costs money", "raptor destroy web-1"] {
            assert!(error.contains(part), "{driver}: {error}");
        }
    }
}

#[tokio::test]
async fn failed_creation_deletes_its_locked_server_or_names_it() {
    let impatient = RetryPolicy { removal: Duration::from_secs(2), ..policy() };
    for locked_deletions in [3 * policy().requests.attempts, u32::MAX] {
        let account = Account::with_policy("vultr", &json!({}), impatient).await;
        account.stub.world().list_delay = Duration::from_secs(3600);
        account.stub.world().locked_deletions = locked_deletions;
        let error = account.create_error().await;
        assert!(error.contains("does not appear"), "{error}");
        let is_left = locked_deletions == u32::MAX;
        assert_eq!(account.stub.rented("raptor-"), usize::from(is_left));
        assert_eq!(error.contains(&account.name_at_provider()), is_left, "{error}");
        // The rollback must not conclude from the provider's list that the server is gone.
        assert_eq!(account.destroy().await.is_err(), is_left);
    }
}

#[tokio::test]
async fn creation_with_an_unknown_outcome_bills_one_server_and_names_it() {
    let checks = PROVIDERS.map(|(driver, _)| async move {
        let account = Account::new(driver, &json!({})).await;
        account.stub.world().list_delay = Duration::from_secs(3600);
        account.stub.world().create_faults.push_back(Fault::BrokenAfter);
        let error = account.create_error().await;
        assert_eq!(account.stub.world().servers.len(), 1, "{driver}");
        let is_named = error.contains(&account.name_at_provider());
        assert!(is_named || account.stub.rented("raptor-") == 0, "{driver}: {error}");
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn rollback_of_a_cancelled_creation_says_that_the_server_may_still_appear() {
    let checks = PROVIDERS.map(|(driver, _)| async move {
        let account = Account::new(driver, &json!({})).await;
        account.stub.world().create_faults.push_back(Fault::SilentBefore);
        let is_requested = || async { (account.stub.world().create_requests > 0).then_some(()) };
        tokio::select! {
            _ = account.create() => panic!("{driver} has responded"),
            seen = retry_until(policy().ready, policy().poll, is_requested) => seen.unwrap(),
        }
        let error = account.destroy().await.expect_err(driver);
        assert!(error.contains(&account.name_at_provider()), "{driver}: {error}");
        account.destroy().await.unwrap();
        account.assert_nothing_left();
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn rate_limit_is_waited_out() {
    for (driver, _) in PROVIDERS {
        let account = Account::new(driver, &json!({})).await;
        account.stub.world().limited_requests = 2;
        account.create().await;
    }
}

#[tokio::test]
async fn blocked_account_is_reported_with_the_message_of_the_provider() {
    for (driver, _) in PROVIDERS {
        let account = Account::new(driver, &json!({})).await;
        account.stub.world().is_blocked = true;
        let error = account.create_error().await;
        assert!(error.contains("is blocked, contact support"), "{driver}: {error}");
        assert!(!error.contains("rate limit"), "{driver}: {error}");
        account.assert_nothing_left();
    }
}
