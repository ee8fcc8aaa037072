//! Tests every cloud driver against the stub in `tests/it/cloud`, with and without faults.

#[path = "../../../../tests/it"]
mod shared {
    pub mod cloud;
}

mod fresh_account;

use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt;
use serde_json::json;

use super::*;
use crate::compute::cloud::tests::shared::cloud::faults::Weather;
use crate::compute::cloud::tests::shared::cloud::world::LAG_MAX;
use crate::compute::cloud::tests::shared::cloud::{ACCESS_KEY_ID, Dialect, Stub, TOKEN};
use crate::compute::conformance::{self, fresh_cluster, fresh_spec};
use crate::compute::no_secrets;

/// The seeds of the random fault sequences for each provider, in the first and in the third tier.
const SEEDS: Range<u64> = 0..48;
const MORE_SEEDS: Range<u64> = 48..200;

/// The number of fault sequences to run concurrently. They spend most of their time waiting.
const CONCURRENT_SCHEDULES: usize = 16;

const PROVIDERS: [(&str, Dialect); 5] = [
    ("digitalocean", Dialect::DigitalOcean),
    ("ec2", Dialect::Ec2),
    ("hetzner", Dialect::Hetzner),
    ("linode", Dialect::Linode),
    ("vultr", Dialect::Vultr),
];

/// Returns a retry policy that polls often, and waits longer than the stub's delay.
fn policy() -> RetryPolicy {
    RetryPolicy {
        requests: raptor_sys::http::RetryPolicy {
            attempts: 4,
            backoff: Duration::from_millis(4),
            wait_max: Duration::from_secs(2),
        },
        silence_timeout: Duration::from_millis(400),
        poll: Duration::from_millis(10),
        settle: Duration::from_millis(800),
        ready: Duration::from_secs(20),
        removal: Duration::from_secs(20),
    }
}

fn settings(stub: &Stub) -> CloudSettings {
    serde_json::from_value(json!({
        "api": stub.api(), "region": "eu-1", "size": "small", "image": "debian", "ipv6": true,
    }))
    .unwrap()
}

fn cloud(driver: &str, stub: &Stub) -> CloudDriver {
    open_with("mine", driver, settings(stub), environment(), policy()).unwrap()
}

fn environment() -> Arc<TokenSources> {
    let variables = |name: &str| match name {
        "AWS_ACCESS_KEY_ID" => Some(ACCESS_KEY_ID.to_owned()),
        "AWS_SESSION_TOKEN" => None,
        _ => Some(TOKEN.to_owned()),
    };
    Arc::new(TokenSources::new(variables, no_secrets()))
}

fn spec(name: &str, cluster: ClusterId) -> MachineSpec {
    let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA me";
    MachineSpec { authorized_keys: vec![key.to_owned()], ..fresh_spec(name, cluster) }
}

fn assert_no_violations(stub: &Stub) {
    let world = stub.world();
    assert!(world.violations.is_empty(), "{:#?}", world.violations);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_cloud_driver_passes_the_conformance_tests() {
    for (driver, dialect) in PROVIDERS {
        let stub = Stub::start(dialect, Weather::fair()).await;
        conformance::assert_conforms(&cloud(driver, &stub), Duration::from_millis(30)).await;
        assert_no_violations(&stub);
    }
}

/// Retries like a real caller until the machine exists, and sometimes destroys what a failed
/// attempt has left.
async fn create_with_retries(
    cloud: &CloudDriver,
    spec: &MachineSpec,
    weather: &mut Weather,
) -> Machine {
    for _ in 0..60 {
        let made = match weather.draw(4) {
            0 => {
                let point = Duration::from_millis(weather.draw(200));
                match tokio::time::timeout(point, cloud.create(spec)).await {
                    Ok(made) => made,
                    Err(_cut_off) => continue,
                }
            }
            1 => {
                let (one, two) = tokio::join!(cloud.create(spec), cloud.create(spec));
                if let (Ok(one), Ok(two)) = (&one, &two) {
                    assert_eq!(one, two);
                }
                one.or(two)
            }
            _ => cloud.create(spec).await,
        };
        match made {
            Ok(machine) => return machine,
            Err(_) if weather.draw(2) == 0 => {
                if let Ok(Some(found)) = cloud.find(spec.request_id).await {
                    let _ = cloud.destroy(&found).await;
                }
            }
            Err(_) => {}
        }
    }
    panic!("the faults never ended");
}

async fn run_fault_schedule(driver: &str, dialect: Dialect, seed: u64) {
    let stub = Stub::start(dialect, Weather::rough(seed, LAG_MAX)).await;
    let cloud = cloud(driver, &stub);
    let mut weather = Weather::rough(seed.wrapping_mul(31), LAG_MAX);
    let cluster = fresh_cluster();
    let specs = [spec("web-1", cluster), spec("web-2", cluster)];
    for spec in &specs {
        let machine = create_with_retries(&cloud, spec, &mut weather).await;
        assert_eq!((machine.request_id, &machine.name), (spec.request_id, &spec.name));
        let request_id = spec.request_id.to_string();
        assert_eq!(
            stub.rented(&request_id),
            1,
            "{driver} seed {seed}: expected exactly one machine"
        );
        for _ in 0..60 {
            if cloud.destroy(&machine).await.is_ok() {
                break;
            }
        }
        assert_eq!(stub.rented(&request_id), 0, "{driver} seed {seed}: an orphan");
        assert_eq!(stub.world().groups.len(), 0, "{driver} seed {seed}: a security group is left");
    }
    assert_eq!(cloud.list(cluster).await.unwrap_or_default(), []);
    assert_no_violations(&stub);
}

/// Runs many random fault sequences against `driver`, and checks that none leaves an orphan or a
/// duplicate machine.
async fn run_fault_schedules(driver: &'static str, seeds: Range<u64>) {
    let (_, dialect) = PROVIDERS.into_iter().find(|(name, _)| *name == driver).unwrap();
    let runs = futures_util::stream::iter(seeds.clone())
        .map(|seed| tokio::spawn(run_fault_schedule(driver, dialect, seed)));
    let ended: Vec<_> = runs.buffer_unordered(CONCURRENT_SCHEDULES).collect().await;
    let failed = ended.iter().filter(|ended| ended.is_err()).count();
    assert_eq!(failed, 0, "{driver}: among the seeds {seeds:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_no_orphan_or_duplicate_machine_at_digitalocean() {
    run_fault_schedules("digitalocean", SEEDS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_no_orphan_or_duplicate_machine_at_ec2() {
    run_fault_schedules("ec2", SEEDS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_no_orphan_or_duplicate_machine_at_hetzner() {
    run_fault_schedules("hetzner", SEEDS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_no_orphan_or_duplicate_machine_at_linode() {
    run_fault_schedules("linode", SEEDS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_leave_no_orphan_or_duplicate_machine_at_vultr() {
    run_fault_schedules("vultr", SEEDS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by ./runtests.sh --all"]
async fn more_faults_leave_no_orphan_or_duplicate_machine() {
    for (driver, _) in PROVIDERS {
        run_fault_schedules(driver, MORE_SEEDS).await;
    }
}

#[tokio::test]
async fn cloud_errors_name_their_cause_and_do_not_show_the_token() {
    for (driver, dialect) in PROVIDERS {
        let stub = Stub::start(dialect, Weather::fair()).await;
        stub.world().is_revoked = true;
        let error = cloud(driver, &stub).check().await.unwrap_err();
        assert!(
            matches!(*error.cause, ComputeCause::Cloud(CloudCause::Unauthorized { .. })),
            "{error:?}"
        );
        let text = format!("{:?} {} {}", error, error.cause, error.hint());
        assert!(!text.contains(TOKEN), "the message contains the token: {text}");

        let nothing = Arc::new(TokenSources::new(|_| None, no_secrets()));
        let bare = open_with("mine", driver, settings(&stub), nothing, policy()).unwrap();
        let error = bare.check().await.unwrap_err();
        assert!(
            matches!(*error.cause, ComputeCause::Cloud(CloudCause::NoToken { .. })),
            "{error:?}"
        );

        let closed =
            CloudSettings { api: Some("http://127.0.0.1:1".to_owned()), ..settings(&stub) };
        let closed = open_with("mine", driver, closed, environment(), policy()).unwrap();
        let error = closed.check().await.unwrap_err();
        let cause = error.cause.to_string();
        assert!(cause.starts_with("cannot reach the API at 127.0.0.1"), "{cause}");
    }
}

#[tokio::test]
async fn all_pages_of_a_cloud_catalog_are_read() {
    for (driver, dialect) in PROVIDERS {
        let stub = Stub::start(dialect, Weather::fair()).await;
        let catalog = cloud(driver, &stub).catalog().await.unwrap().unwrap();
        let counts = (catalog.regions.len(), catalog.sizes.len(), catalog.images.len());
        assert!(counts.0 >= 3 && counts.1 >= 3 && counts.2 >= 3, "{driver}: {counts:?}");
        assert!(catalog.sizes.iter().all(|size| size.memory_mb == 1024), "{catalog:?}");
        assert_no_violations(&stub);
    }
}

fn settings_at(api: &str) -> CloudSettings {
    CloudSettings {
        api: Some(api.to_owned()),
        region: Some("fra1".to_owned()),
        size: "small".to_owned(),
        image: "debian".to_owned(),
        ..CloudSettings::default()
    }
}

#[test]
fn cloud_api_address_must_use_https_unless_it_is_local() {
    for valid in ["https://api.example/v1", "http://127.0.0.1:80", "http://[::1]:1/v2"] {
        settings_at(valid).check("hetzner").unwrap();
    }
    for unsafe_api in ["http://api.example", "http://127.0.0.1.example", "ftp://x", "x"] {
        assert!(settings_at(unsafe_api).check("hetzner").is_err(), "{unsafe_api}");
    }
}

#[test]
fn cloud_settings_without_a_size_are_refused() {
    let missing = CloudSettings { size: String::new(), ..settings_at("https://x") };
    let error = missing.check("hetzner").unwrap_err().to_string();
    assert_eq!(error, "size: \"\" is not a valid size");
}

#[test]
fn disk_size_is_refused_where_it_would_be_ignored() {
    let settings = CloudSettings { disk_gb: Some(50), ..settings_at("https://x") };
    settings.check("ec2").unwrap();
    let error = settings.check("vultr").unwrap_err().to_string();
    assert_eq!(error, "disk_gb: at vultr, `size` decides the size of the disk");
}
