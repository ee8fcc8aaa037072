//! Tests [`raptor_machines::fencing`] against the fake runtime of this crate.

use raptor_machines::fence_notice::FenceNotice;
use raptor_machines::fencing::{FencingError, remove_containers};
use raptor_model::identity::testing::key;
use raptor_model::{ClusterId, TaskPhase, TaskStatus};
use serde_json::json;

use crate::scheduler::testing::{Call, FakeRuntime};
use crate::tasks::known_task::tests::status;

#[tokio::test(start_paused = true)]
async fn fence_fails_until_the_engine_has_removed_the_covered_containers() {
    let cluster = ClusterId::derive(1, &"test".parse().unwrap());
    let notice = json!({"cluster": cluster, "member": key(1).node_id(), "services": ["shop/db"]});
    let notice: FenceNotice = serde_json::from_value(notice).unwrap();
    let docker = FakeRuntime::default();
    for id in ["shop.db.1.1", "shop.web.1.1", "blog.db.1.1"] {
        let task = TaskStatus { id: id.parse().unwrap(), ..status(0, TaskPhase::Running) };
        docker.change_tasks(|tasks| drop(tasks.insert(task.id.clone(), task)));
    }

    docker.hang(&Call::ALL);
    let result = remove_containers(&docker, &notice, true).await;
    assert!(matches!(result, Err(FencingError::Timeout(_))));

    docker.hang(&[]);
    remove_containers(&docker, &notice, true).await.unwrap();
    assert_eq!(docker.tasks(), ["blog.db.1.1", "shop.web.1.1"]);
}
