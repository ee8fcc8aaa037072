//! A host with `SeaweedFS`, whose S3 bucket the other hosts of a site can reach.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::wait::wait_until;

const PORT: u16 = 8333;

pub(super) struct Bucket {
    pub(super) host: Container,
    pub(super) url: String,
    /// A private file with the credentials.
    pub(super) credentials: PathBuf,
}

impl Bucket {
    pub(super) fn start(site: &Site) -> Self {
        let binary = std::env::var("RAPTOR_TEST_SEAWEEDFS")
            .expect("./runtests.sh sets RAPTOR_TEST_SEAWEEDFS");
        let users = json!({"identities": [{
            "name": "backups", "credentials": [{"accessKey": "AKID", "secretKey": "hush"}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        let host = site.host("store");
        host.copy(&Path::new(&binary).canonicalize().unwrap(), "/usr/local/bin/weed");
        host.sh(&format!(
            "mkdir /srv/weed && cd /srv/weed && echo '{users}' >users.json
             setsid weed server -ip=127.0.0.1 -ip.bind=0.0.0.0 -dir=. -volume.max=40 \
                 -master.volumeSizeLimitMB=64 -volume.minFreeSpace=1MiB \
                 -s3 -s3.port={PORT} -s3.port.iceberg=0 -s3.config=users.json >log 2>&1 </dev/null &"
        ));
        wait_until(WORK_LIMIT, "the bucket's port", || {
            let listeners = host.sh(&format!("ss -Hltn 'sport = :{PORT}'"));
            if listeners.is_empty() { Err(host.sh("tail /srv/weed/log")) } else { Ok(()) }
        });

        let credentials = site.sandbox.path().join("s3-key");
        fs::write(&credentials, "AKID hush\n").unwrap();
        fs::set_permissions(&credentials, Permissions::from_mode(0o600)).unwrap();
        let address = host.address(&site.network);
        Self {
            host,
            url: format!("s3://backups/raptor?endpoint=http://{address}:{PORT}"),
            credentials,
        }
    }

    /// Makes this bucket a backup target of the cluster that `member` belongs to.
    pub(super) fn configure(&self, member: &Container) {
        let target = json!({"url": self.url, "secret": "s3-key"});
        member.sh(&format!(
            "echo AKID hush | raptor secret set s3-key && raptor config set backup.targets.s3 '{target}'"
        ));
    }

    /// Applies the nftables verdict `drop` or `reject` to all requests, until [`Self::repair`].
    pub(super) fn break_with(&self, verdict: &str) {
        self.host.nft(&format!(
            "table inet broken {{\nchain input {{ type filter hook input priority 0; tcp dport {PORT} {verdict}; }}\n}}"
        ));
    }

    pub(super) fn repair(&self) {
        self.host.nft("delete table inet broken");
    }
}
