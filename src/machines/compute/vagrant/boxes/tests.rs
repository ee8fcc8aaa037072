//! Tests the choice of a box, and its download by the real Vagrant from a publisher on loopback.
//! `tests/it/e2e/hosts/hypervisors.rs` also boots such a box.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use raptor_model::Machine;
use raptor_sys::sync::lock;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;

use super::*;
use crate::compute::conformance::{fresh_cluster, fresh_spec};
use crate::compute::vagrant::provider::Provider;
use crate::compute::vagrant::tests::Fixture;
use crate::compute::{ComputeError, Driver};

/// Behaves like the publisher of the default box: the catalog lists the newest version first and
/// `arm64` after `amd64`, and the URL of a box redirects to its file.
struct Publisher {
    url: String,
    content: Arc<Mutex<Content>>,
}

#[derive(Default)]
struct Content {
    versions: Vec<Value>,
    files: BTreeMap<String, Vec<u8>>,
    /// The paths of all requests.
    requests: Vec<String>,
}

impl Publisher {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let content = Arc::new(Mutex::default());
        let router = axum::Router::new().fallback(respond).with_state(Arc::clone(&content));
        tokio::spawn(axum::serve(listener, router).into_future());
        Self { url, content }
    }

    /// Publishes `version` for each provider and architecture. The disk of a box contains its file name.
    fn publish(&self, version: &str) {
        let mut content = lock(&self.content);
        let mut providers = Vec::new();
        for provider in [LIBVIRT, VIRTUALBOX] {
            for architecture in ["amd64", "arm64"] {
                let file = format!("{version}-{architecture}-{provider}");
                let archive = box_archive(provider, &file);
                providers.push(json!({
                    "name": provider,
                    "architecture": architecture,
                    "url": format!("{}/releases/{file}", self.url),
                    "checksum": HEXLOWER.encode(&Sha256::digest(&archive)),
                    "checksum_type": "sha256",
                }));
                content.files.insert(format!("/assets/{file}"), archive);
            }
        }
        content.versions.insert(0, json!({"version": version, "providers": providers}));
    }

    fn downloads(&self) -> Vec<String> {
        let content = lock(&self.content);
        let paths = content.requests.iter();
        paths.filter_map(|path| path.strip_prefix("/assets/")).map(str::to_owned).collect()
    }
}

async fn respond(State(content): State<Arc<Mutex<Content>>>, uri: Uri) -> Response {
    let mut content = lock(&content);
    let path = uri.path();
    content.requests.push(path.to_owned());
    if path == "/boxes/debian-13.json" {
        let catalog = json!({"name": DEFAULT_BOX, "versions": content.versions});
        return ([(header::CONTENT_TYPE, "application/json")], catalog.to_string()).into_response();
    }
    if let Some(file) = path.strip_prefix("/releases/") {
        return Redirect::temporary(&format!("/assets/{file}")).into_response();
    }
    content.files.get(path).cloned().ok_or(StatusCode::NOT_FOUND).into_response()
}

fn box_archive(provider: &str, disk: &str) -> Vec<u8> {
    let metadata = json!({"provider": provider}).to_string();
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in [("metadata.json", metadata.as_str()), ("box.img", disk)] {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, text.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

/// A computer on which the real Vagrant manages the boxes, and a script boots the machines.
struct Computer {
    fixture: Fixture,
    publisher: Publisher,
}

impl Computer {
    async fn new() -> Self {
        let fixture = Fixture::new().await;
        fs::write(fixture.file("real-boxes"), "").unwrap();
        let publisher = Publisher::start().await;
        publisher.publish("20261217.2695.0");
        Self { fixture, publisher }
    }

    fn driver(&self, provider: &str, architecture: &'static str, settings: Value) -> VagrantDriver {
        let provider = Provider { name: provider.to_owned(), is_emulated: false };
        VagrantDriver {
            provider: provider.into(),
            architecture,
            catalogs_url: format!("{}/boxes", self.publisher.url),
            ..self.fixture.with(settings)
        }
    }

    fn pc(&self, settings: Value) -> VagrantDriver {
        self.driver(LIBVIRT, "x86_64", settings)
    }

    /// Returns the content of the disks of all boxes that Vagrant has.
    fn disks(&self) -> Vec<String> {
        let entries =
            walkdir::WalkDir::new(self.fixture.file("vagrant.d/boxes")).sort_by_file_name();
        let disks = entries.into_iter().flatten().filter(|entry| entry.file_name() == "box.img");
        disks.map(|disk| fs::read_to_string(disk.path()).unwrap()).collect()
    }
}

async fn create(driver: VagrantDriver) -> Result<Machine, ComputeError> {
    driver.create(&fresh_spec("web-1", fresh_cluster())).await
}

#[tokio::test]
#[ignore = "needs Vagrant: run by ./runtests.sh --all"]
async fn real_vagrant_downloads_the_newest_box_once_for_three_machines() {
    let computer = Computer::new().await;
    computer.publisher.publish("20261231.2709.0");

    // Each machine has a driver of its own, as in three commands.
    for machine in join_all([(); 3].map(|()| create(computer.pc(json!({}))))).await {
        let project = Project::find(&computer.fixture.file("vagrant"), machine.unwrap().request_id);
        assert_eq!(project.unwrap().unwrap().definition()["box"], "raptor-debian-13");
    }
    assert_eq!(computer.publisher.downloads(), ["20261231.2709.0-amd64-libvirt"]);
    assert_eq!(computer.disks(), ["20261231.2709.0-amd64-libvirt"]);
}

#[tokio::test]
#[ignore = "needs Vagrant: run by ./runtests.sh --all"]
async fn real_vagrant_keeps_a_downloaded_box_until_another_version_or_provider_is_wanted() {
    let computer = Computer::new().await;
    create(computer.pc(json!({}))).await.unwrap();
    computer.publisher.publish("20261231.2709.0");

    // Without any request, it cannot matter whether the publisher is reachable.
    lock(&computer.publisher.content).requests.clear();
    create(computer.pc(json!({}))).await.unwrap();
    assert_eq!(lock(&computer.publisher.content).requests, [""; 0]);

    // The box that satisfies a constraint is not downloaded again either.
    create(computer.pc(json!({"box_version": "< 20261231"}))).await.unwrap();
    create(computer.pc(json!({"box_version": "20261231.2709.0"}))).await.unwrap();
    create(computer.driver(VIRTUALBOX, "x86_64", json!({}))).await.unwrap();
    let newer = ["20261231.2709.0-amd64-libvirt", "20261231.2709.0-amd64-virtualbox"];
    assert_eq!(computer.publisher.downloads(), newer);
}

#[tokio::test]
#[ignore = "needs Vagrant: run by ./runtests.sh --all"]
async fn real_vagrant_rejects_a_box_with_a_wrong_checksum() {
    let computer = Computer::new().await;
    let path = "/assets/20261217.2695.0-amd64-libvirt".to_owned();
    let altered = box_archive(LIBVIRT, "altered");
    let original = lock(&computer.publisher.content).files.insert(path.clone(), altered).unwrap();

    let error = create(computer.pc(json!({}))).await.unwrap_err();
    assert_eq!(error.to_string(), "vagrant: machine web-1: could not get its box");
    assert!(error.hint().starts_with("the download was damaged"), "{error:?}");
    assert_eq!(computer.disks(), [""; 0]);
    assert!(!computer.fixture.file("booting").exists());

    lock(&computer.publisher.content).files.insert(path, original);
    create(computer.pc(json!({}))).await.unwrap();
    assert_eq!(computer.disks(), ["20261217.2695.0-amd64-libvirt"]);
}

#[tokio::test]
#[ignore = "needs Vagrant: run by ./runtests.sh --all"]
async fn real_vagrant_reports_a_missing_box_with_the_next_step() {
    let computer = Computer::new().await;
    lock(&computer.publisher.content).files.clear();
    for (settings, cause, hint) in [
        (json!({}), "404", "try again; or set compute_types.vagrant.box and"),
        (json!({"box": "cloud-image/debain-13"}), "404", "check compute_types.vagrant.box and"),
        (json!({"box_version": "12"}), "20261217.2695.0", "compute_types.vagrant.box_version"),
    ] {
        let error = create(computer.pc(settings)).await.unwrap_err();
        assert!(error.cause.to_string().contains(cause), "{error:?}");
        assert!(error.hint().contains(hint), "{error:?}");
    }
}

#[test]
fn only_files_for_this_host_with_a_checksum_are_suitable() {
    let file = |architecture: &str, url: &str, checksum: &str| {
        json!({
            "name": VIRTUALBOX, "architecture": architecture, "url": url,
            "checksum": checksum, "checksum_type": "sha256",
        })
    };
    let untyped =
        json!({"name": VIRTUALBOX, "architecture": "arm64", "url": "https://a/4", "checksum": "c"});
    let catalog = json!({"versions": [
        {"version": "4", "providers": [untyped]},
        {"version": "3", "providers": [file("arm64", "https://a/3", " ")]},
        {"version": "2", "providers": [file("arm64", "/home/ann/2.box", "c")]},
        {"version": "1", "providers": [file("arm64", "https://a/arm", "c"), file("amd64", "https://a/pc", "c")]},
    ]});
    let urls = |provider, architecture| {
        let catalog = serde_json::from_value(catalog.clone()).unwrap();
        let versions = suitable_versions(catalog, provider, architecture).into_iter();
        versions.flat_map(|version| version.providers).map(|file| file.url).collect::<Vec<_>>()
    };
    assert_eq!(urls(VIRTUALBOX, "aarch64"), ["https://a/arm"]);
    assert_eq!(urls(VIRTUALBOX, "x86_64"), ["https://a/pc"]);
    assert_eq!(urls(LIBVIRT, "x86_64"), [""; 0]);
}

#[test]
fn named_box_comes_from_its_publisher_unless_the_user_has_another_source() {
    let installed = [
        InstalledBox { name: "cloud-image/debian-12", provider: LIBVIRT, version: "1" },
        InstalledBox { name: "cloud-image/debian-13", provider: VIRTUALBOX, version: "1" },
    ];
    let chosen = |settings: Value, has_own_registry| {
        let settings: VagrantSettings = serde_json::from_value(settings).unwrap();
        let wanted = settings.box_name.as_deref().unwrap_or(DEFAULT_BOX);
        let choice = choose(wanted, &settings, LIBVIRT, &installed, has_own_registry);
        format!("{} {:?}", choice.name, choice.state)
    };
    let published = r#"raptor-debian-13 InCatalog("debian-13")"#;
    let left = "cloud-image/debian-13 LeftToVagrant";
    assert_eq!(chosen(json!({}), true), published);
    assert_eq!(chosen(json!({"box": DEFAULT_BOX}), false), published);
    assert_eq!(chosen(json!({"box": DEFAULT_BOX}), true), left);
    assert_eq!(chosen(json!({"box": DEFAULT_BOX, "box_url": "/a.box"}), false), left);
    let downloaded = chosen(json!({"box": "cloud-image/debian-12"}), false);
    assert_eq!(downloaded, "cloud-image/debian-12 Installed");
    for name in ["bento/debian-13", "cloud-image/../x"] {
        assert_eq!(chosen(json!({"box": name}), false), format!("{name} LeftToVagrant"));
    }
}
