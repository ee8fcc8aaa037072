//! Tests `raptor cp`, and that `cp`, `exec` and `ssh` accept the syntax that users know from scp
//! and ssh.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

fn wait_for_files(directory: &Path, count: usize) {
    wait_until(CONVERGENCE_LIMIT, "the number of files in the target", || {
        let found = fs::read_dir(directory).unwrap().count();
        if found == count { Ok(()) } else { Err(found) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn cp_exec_and_ssh_take_members_as_scp_and_ssh_do() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let root = sandbox.path().join("work");
    fs::create_dir_all(root.join("site/empty")).unwrap();
    let content: Vec<u8> = (0..=250).cycle().take(1_200_000).collect();
    fs::write(root.join("site/a:b"), &content).unwrap();
    let raptor = |line: &str| {
        let words = line.split(' ').map(|word| word.replace("ROOT", root.to_str().unwrap()));
        sandbox.raptor(words).current_dir(&root)
    };

    raptor("cp -r site local-2:ROOT/up --dry-run")
        .success()
        .stdout_contains("copy site to local-2:");
    raptor("cp site local-2:ROOT/up").run().status(1).stderr_contains("use -r to copy directories");
    assert!(!root.join("up").exists());
    raptor("cp -rp site local-2:ROOT/up").success().stdout_is("");
    assert!(root.join("up/empty").is_dir());
    raptor("cp local-2:ROOT/up/a:b local-1:ROOT/across").success();
    let run = raptor("cp -o json local-1:ROOT/none local-1:ROOT/across site/empty").run().status(3);
    assert_eq!(run.stdout_json()["copies"][1]["bytes"], content.len());
    assert_eq!(fs::read(root.join("site/empty/across")).unwrap(), content);
    raptor("cp across locl-1:").run().status(1).stderr_contains("did you mean \"local-1\"");
    raptor("cp across local-1").run().status(2);
    raptor("events").success().stdout_contains("started cp on local-2");

    // The file is sparse, and so large that no copy finishes before it is interrupted.
    fs::File::create(root.join("huge")).unwrap().set_len(1 << 40).unwrap();
    for line in ["cp huge local-2:ROOT/site/empty/across", "cp local-2:ROOT/huge site/empty/across"]
    {
        let copying = raptor(line).start();
        wait_for_files(&root.join("site/empty"), 2);
        copying.signal(Signal::INT);
        copying.finish(CONVERGENCE_LIMIT).status(130);
        wait_for_files(&root.join("site/empty"), 1);
        assert_eq!(fs::read(root.join("site/empty/across")).unwrap(), content);
    }
    fs::remove_file(root.join("huge")).unwrap();

    let user = sandbox.program("id").arg("-un").success().stdout;
    let login = format!("{}@local-2", user.trim());
    for member in ["local-2", "local-2 --", login.as_str()] {
        let run = raptor(&format!("exec {member} echo -n a")).success();
        run.stdout_is("    local-2: a\n1 / 1 node(s) completed / acknowledged\n");
        raptor(&format!("ssh {member} echo -n a")).success().stdout_is("a");
    }
    for line in ["exec ann-x@local-2 true", "ssh ann-x@local-2 true", "cp across ann-x@local-2:"] {
        raptor(line).run().status(1).stderr_contains("not as ann-x");
    }
    raptor("exec locl-2 true").run().status(2).stdout_is("");
}
