//! Tests the messages of Docker that the driver has to read.

use serde_json::json;

use super::tests::{docker, run_docker, test_image};

/// `docker cp` has one exit status for all failures, so the driver must read its message.
#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh --all"]
async fn missing_data_markers_are_recognised_with_the_installed_and_the_newest_client() {
    let created = run_docker(&["create", &test_image()]);
    let id = String::from_utf8(created.stdout).unwrap().trim().to_owned();
    let mut results = Vec::new();
    for program in ["docker", &std::env::var("RAPTOR_TEST_DOCKER29").unwrap()] {
        let driver = docker(json!({"image": test_image(), "program": program}));
        for container in [id.as_str(), "raptor-test-missing"] {
            results.push(driver.read_data_markers(container).await);
        }
    }
    run_docker(&["rm", "--volumes", &id]);

    for notes in results {
        assert!(notes.unwrap().is_empty());
    }
}
