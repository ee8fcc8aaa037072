//! Tests a Docker volume and a directory that have the same name on one member.

use std::fs;

use crate::e2e::services::Shop;
use crate::support::docker::try_docker;

/// The name of a Docker volume, which is removed when this value is dropped.
struct DockerVolume(String);

impl Drop for DockerVolume {
    fn drop(&mut self) {
        let _ = try_docker(&["volume", "rm", &self.0]);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_rm_deletes_only_the_volume_of_the_chosen_driver() {
    let sandbox = Shop::new(1).sandbox;
    let volume = DockerVolume(format!("twin{}", std::process::id()));
    let name = volume.0.as_str();
    sandbox.raptor(["volume", "create", name, "--driver", "docker"]).success();
    let directory = sandbox.machine("local-1").join("volumes").join(name);
    fs::create_dir_all(&directory).unwrap();

    let remove = || sandbox.raptor(["volume", "rm", name, "--yes"]);
    remove().run().status(2).stderr_contains("choose one with --driver");
    remove().args(["--driver", "directory"]).success();

    assert!(!directory.exists());
    assert!(try_docker(&["volume", "inspect", name]).is_ok());
}
