//! Tests backups to real servers: `SeaweedFS` for S3, nginx for `WebDAV`, and tinyproxy.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use raptor_store::backup::{BackupTargetAccess, Credentials, backend};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;

use crate::e2e::backups::{LIMIT, archives};
use crate::e2e::services::Shop;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::Sandbox;
use crate::support::service::closed_port;
use crate::support::wait::wait_until;

/// Creates a cluster of one member, with an app that has a file in a volume.
fn shop_with_a_volume() -> Shop {
    let shop = Shop::new(1);
    let compose = "services:
  db:
    provider: {type: process, options: {command: [sh, -c, 'echo x >data/x; exec sleep 1000']}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['data:data']
volumes: {data: {}}
";
    shop.write("compose.yaml", compose);
    shop.deploy(&[]).success();
    shop
}

/// Writes a private file in the sandbox, and returns its path.
fn write(sandbox: &Sandbox, name: &str, text: &str) -> String {
    let path = sandbox.path().join(name);
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    path.display().to_string()
}

fn start(server: Invocation, port: u16) -> Running {
    let server = server.start();
    wait_until(LIMIT, "the server's port", || TcpStream::connect(("127.0.0.1", port)));
    server
}

/// Starts `SeaweedFS`, and returns it with its S3 port. It creates a bucket at the first upload.
fn start_seaweedfs(sandbox: &Sandbox) -> (Running, u16) {
    let binary =
        std::env::var("RAPTOR_TEST_SEAWEEDFS").expect("./runtests.sh sets RAPTOR_TEST_SEAWEEDFS");
    let users = json!({"identities": [{
        "name": "ann", "credentials": [{"accessKey": "AKID", "secretKey": "hush"}],
        "actions": ["Admin", "Read", "Write", "List"],
    }]});
    let directory = sandbox.path().join("weed");
    fs::create_dir(&directory).unwrap();

    let port = closed_port();
    let options = "server -ip=127.0.0.1 -dir=. -s3 -s3.port.iceberg=0 -volume.max=20 \
                   -master.volumeSizeLimitMB=16 -volume.minFreeSpace=1MiB \
                   -filer.localSocket=filer.sock -s3.localSocket=s3.sock";
    let mut weed = sandbox.program(binary).current_dir(directory).args(options.split(' '));
    weed = weed.arg(format!("-s3.config={}", write(sandbox, "users.json", &users.to_string())));
    for part in ["master", "volume", "filer"] {
        weed = weed.arg(format!("-{part}.port={}", closed_port()));
    }
    for part in ["master", "volume", "filer", "s3"] {
        weed = weed.arg(format!("-{part}.port.grpc={}", closed_port()));
    }
    (start(weed.arg(format!("-s3.port={port}")), port), port)
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn seaweedfs_stores_lists_and_deletes_backups() {
    let shop = shop_with_a_volume();
    let sandbox = &shop.sandbox;
    let (_server, port) = start_seaweedfs(sandbox);
    let target = format!("s3://backups/far/away?endpoint=http://127.0.0.1:{port}");
    let raptor = |verb: &str, key: &str| {
        let file = write(sandbox, "key", key);
        sandbox.raptor([verb, &target, "--credentials-file", &file])
    };

    for _ in 0..2 {
        let backup = raptor("backup", "AKID hush\n").args(["--keep", "1"]).success();
        backup.stdout_contains("configuration verified").stdout_contains("shop_data of ");
    }
    // The backup is read and decrypted before the running cluster stops the restore.
    raptor("restore", "AKID hush").run().status(1).stderr_contains("cluster default is running");
    raptor("backup", "AKID wrong").run().status(1).stderr_contains("SignatureDoesNotMatch");

    let credentials = Some(Credentials::new("AKID hush"));
    let access = BackupTargetAccess { credentials, ..BackupTargetAccess::default() };
    let location = backend::open(&target, access).unwrap();
    let listing = tokio::runtime::Runtime::new().unwrap().block_on(location.backend.listing());
    let listing = String::from_utf8(listing.unwrap()).unwrap();
    assert_eq!(listing.lines().filter(|name| name.ends_with(".raptor")).count(), 1, "{listing}");
}

/// Starts nginx as a `WebDAV` server for the directory `dav`, with a certificate from the authority
/// in `ca.pem`. Without `create_full_put_path`, nginx creates no directories for an upload.
fn start_nginx(sandbox: &Sandbox) -> (Running, u16) {
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "Our own authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new([NAS.to_owned()]).unwrap().signed_by(&key, &authority);
    write(sandbox, "ca.pem", &authority.pem());
    write(sandbox, "nas.pem", &(certificate.unwrap().pem() + &key.serialize_pem()));
    write(sandbox, "users", "ann:{PLAIN}hush\n");
    fs::create_dir(sandbox.path().join("dav")).unwrap();

    let port = closed_port();
    let configuration = format!(
        "load_module /usr/lib/nginx/modules/ngx_http_dav_ext_module.so;
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off; client_max_body_size 0;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp;
  scgi_temp_path tmp;
  server {{
    listen 127.0.0.1:{port} ssl; ssl_certificate nas.pem; ssl_certificate_key nas.pem;
    auth_basic nas; auth_basic_user_file users;
    root dav; dav_methods PUT DELETE MKCOL; dav_ext_methods PROPFIND;
  }}
}}"
    );
    let file = write(sandbox, "nginx.conf", &configuration);
    let nginx = sandbox.program("nginx").args(["-e", "stderr", "-c", &file, "-p"]);
    (start(nginx.arg(sandbox.path()), port), port)
}

/// An address that leads to the loopback interface, but that raptor does not exempt from a proxy.
const NAS: &str = "0.0.0.0";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn nginx_with_a_private_authority_stores_backups_through_a_proxy() {
    let shop = shop_with_a_volume();
    let sandbox = &shop.sandbox;
    let (_nginx, port) = start_nginx(sandbox);
    let proxy_port = closed_port();
    let settings =
        format!("Listen 127.0.0.1\nPort {proxy_port}\nTimeout 60\nBasicAuth bob sesame\n");
    let settings = write(sandbox, "tinyproxy.conf", &settings);
    let _proxy = start(sandbox.program("tinyproxy").args(["-d", "-c", &settings]), proxy_port);

    let target = format!("webdavs://{NAS}:{port}/far/away");
    let key = write(sandbox, "key", "ann:hush\n");
    let untrusting = |verb: &str, password: &str| {
        let proxy = format!("http://bob:{password}@127.0.0.1:{proxy_port}");
        sandbox.raptor([verb, &target, "--credentials-file", &key]).env("https_proxy", proxy)
    };
    let raptor =
        |verb: &str| untrusting(verb, "sesame").env("SSL_CERT_FILE", sandbox.path().join("ca.pem"));

    untrusting("backup", "wrong").run().status(1).stderr_contains("the login in https_proxy");
    untrusting("backup", "sesame").run().status(1).stderr_contains("SSL_CERT_FILE");
    for _ in 0..2 {
        let backup = raptor("backup").args(["--keep", "1"]).success();
        backup.stdout_contains("configuration verified").stdout_contains("shop_data of ");
    }
    let directory = sandbox.path().join("dav/far/away");
    assert_eq!(archives(&directory).len(), 1);

    // Without its index, the backup is found in a listing.
    fs::remove_file(directory.join("raptor.index.json")).unwrap();
    raptor("restore").run().status(1).stderr_contains("cluster default is running");
}
