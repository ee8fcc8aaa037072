//! Tests the HTTP backup targets against small servers that check every request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use md5::{Digest, Md5};
use raptor_model::{ClusterId, Name, Timestamp};
use raptor_sys::secret_string::SecretString;
use raptor_sys::sigv4::{self, SignableRequest};
use raptor_sys::sync::lock;
use serde_json::{Map, Value, json};

use crate::backup::archive::{AncestorClusters, ArchiveHeader};
use crate::backup::backend::{self, BackupLocation, BackupTargetAccess, Credentials};
use crate::backup::catalog;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A plain HTTP server that requires basic authentication.
    Plain,
    /// A `WebDAV` server that requires a bearer token, and on which directories must be created
    /// first.
    WebDav,
    S3,
    Couch,
}

/// The state of a test server: its files by path, and the invalid requests that it has received.
#[derive(Debug, Default)]
struct ServerState {
    files: BTreeMap<String, Vec<u8>>,
    revisions: BTreeMap<String, u64>,
    invalid_requests: Vec<String>,
    /// Whether the server corrupts the files that it receives.
    corrupts_files: bool,
    /// Whether the server rejects the deletion of files.
    is_append_only: bool,
    /// How many uploads the server has received.
    uploads: usize,
}

type Shared = (Kind, Arc<Mutex<ServerState>>);

async fn serve(kind: Kind) -> (std::net::SocketAddr, Arc<Mutex<ServerState>>) {
    let state = Arc::new(Mutex::new(ServerState::default()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new()
        .fallback(respond)
        .layer(axum::extract::DefaultBodyLimit::disable())
        .with_state((kind, Arc::clone(&state)));
    tokio::spawn(async move { axum::serve(listener, router).await });
    (address, state)
}

async fn respond(
    State((kind, state)): State<Shared>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mut state = lock(&state);
    if !is_authorised(kind, &method, &uri, &headers, &body) {
        state.invalid_requests.push(format!("{method} {uri} is not signed as it should be"));
        return StatusCode::FORBIDDEN.into_response();
    }
    let path = uri.path().to_owned();
    if is_listing(kind, &method, &uri) {
        if kind == Kind::S3 {
            return s3_listing(&state, &uri).into_response();
        }
        let paths: Vec<&str> = state.files.keys().map(String::as_str).collect();
        return format!("<{}>", paths.join("><")).into_response();
    }
    if method == Method::DELETE && state.is_append_only {
        return StatusCode::FORBIDDEN.into_response();
    }
    if method == Method::PUT {
        // Storage services fail now and then, and expect a retry.
        state.uploads += 1;
        if state.uploads % 5 == 2 {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        }
        // The bucket has Object Lock.
        let checksum = BASE64.encode(&Md5::digest(&body));
        if kind == Kind::S3 && headers.get("content-md5").is_none_or(|given| *given != *checksum) {
            return (StatusCode::BAD_REQUEST, "<Code>InvalidRequest</Code>").into_response();
        }
    }
    match kind {
        Kind::Couch => couch(&mut state, &method, &uri, &body),
        Kind::WebDav if method.as_str() == "MKCOL" => {
            let known = state.files.insert(path, Vec::new()).is_some();
            let status = if known { StatusCode::METHOD_NOT_ALLOWED } else { StatusCode::CREATED };
            status.into_response()
        }
        _ => plain(kind, &mut state, &method, path, &body),
    }
}

/// Returns a page of `ListObjectsV2`. The archives are on the second page, as in a directory with
/// many other files.
fn s3_listing(state: &ServerState, uri: &Uri) -> String {
    let entry = |key: &str| {
        let time = "<LastModified>2027-01-01T00:00:00.000Z</LastModified>";
        format!("<Contents><Key>{key}</Key><Size>1</Size>{time}</Contents>")
    };
    let page = if parameters(uri).get("continuation-token").is_some_and(|token| token == "a/+&=") {
        state.files.keys().map(|path| entry(path.trim_start_matches("/bucket/"))).collect()
    } else {
        entry("place/other") + "<NextContinuationToken>a/+&amp;=</NextContinuationToken>"
    };
    format!("<ListBucketResult>{page}</ListBucketResult>")
}

fn parameters(uri: &Uri) -> BTreeMap<String, String> {
    reqwest::Url::parse(&format!("http://host{uri}")).unwrap().query_pairs().into_owned().collect()
}

/// Returns whether the request is the protocol's way of listing all files.
fn is_listing(kind: Kind, method: &Method, uri: &Uri) -> bool {
    match kind {
        Kind::Plain => method == Method::GET && uri.path().ends_with('/'),
        Kind::WebDav => method.as_str() == "PROPFIND" && uri.path() == "/dav/place/",
        Kind::S3 => {
            let given = parameters(uri);
            let expected = [("delimiter", "/"), ("list-type", "2"), ("prefix", "place/")];
            method == Method::GET
                && uri.path() == "/bucket"
                && expected
                    .iter()
                    .all(|(name, value)| given.get(*name).is_some_and(|found| found == value))
        }
        Kind::Couch => method == Method::GET && uri.path() == "/place/_all_docs",
    }
}

fn is_authorised(
    kind: Kind,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    body: &Bytes,
) -> bool {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let basic = format!("Basic {}", BASE64.encode(b"me:pass:word"));
    match kind {
        Kind::Plain | Kind::Couch => header("authorization") == Some(basic.as_str()),
        Kind::WebDav => header("authorization") == Some("Bearer t0ken"),
        Kind::S3 => {
            let named = header("authorization").and_then(|text| text.split_once("SignedHeaders="));
            let Some((named, _)) = named.and_then(|(_, rest)| rest.split_once(',')) else {
                return false;
            };
            let values: Option<Vec<(&str, &str)>> =
                named.split(';').map(|name| Some((name, header(name)?))).collect();
            let (Some(values), Some(date)) = (values, header("x-amz-date")) else { return false };
            let credentials = sigv4::Credentials {
                access_key_id: "AKID".to_owned(),
                secret: SecretString::new("hush"),
                session_token: None,
            };
            let mut query: Vec<&str> = uri.query().unwrap_or_default().split('&').collect();
            query.sort_unstable();
            let signed = SignableRequest {
                method: method.as_str(),
                path: uri.path(),
                query: &query.join("&"),
                headers: &values,
                body,
                region: "eu-1",
                service: "s3",
                date,
            };
            let expected = sigv4::authorization_header(&credentials, &signed);
            header("authorization") == Some(expected.as_str())
                && header("x-amz-security-token") == Some("session")
                && header("x-amz-content-sha256") == Some(sigv4::payload_hash(body).as_str())
        }
    }
}

fn plain(
    kind: Kind,
    state: &mut ServerState,
    method: &Method,
    path: String,
    body: &[u8],
) -> Response {
    match *method {
        Method::GET => match state.files.get(&path) {
            Some(bytes) => bytes.clone().into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        },
        Method::PUT => {
            let directory = path.rsplit_once('/').map(|(directory, _)| format!("{directory}/"));
            if kind == Kind::WebDav
                && !directory.is_some_and(|path| state.files.contains_key(&path))
            {
                return StatusCode::CONFLICT.into_response();
            }
            let mut bytes = body.to_vec();
            if state.corrupts_files {
                bytes.pop();
            }
            state.files.insert(path, bytes);
            StatusCode::CREATED.into_response()
        }
        Method::DELETE => {
            state.files.remove(&path);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

/// Serves a request like `CouchDB`, with documents that have revisions and an attachment.
fn couch(state: &mut ServerState, method: &Method, uri: &Uri, body: &[u8]) -> Response {
    let path = uri.path();
    if let (Some(document), &Method::GET) = (path.strip_suffix("/archive"), method) {
        return match state.files.get(document) {
            Some(bytes) => bytes.clone().into_response(),
            None => StatusCode::NOT_FOUND.into_response(),
        };
    }
    let revision = state.revisions.get(path).copied();
    let revision_id = revision.map(|revision| format!("{revision}-x"));
    match *method {
        Method::GET => match revision_id {
            Some(revision_id) => {
                axum::Json(json!({ "_id": path, "_rev": revision_id })).into_response()
            }
            None => StatusCode::NOT_FOUND.into_response(),
        },
        Method::PUT => {
            let document: Value = serde_json::from_slice(body).unwrap_or_default();
            if document["_rev"].as_str() != revision_id.as_deref() {
                return StatusCode::CONFLICT.into_response();
            }
            let data = document["_attachments"]["archive"]["data"].as_str().unwrap_or_default();
            state.files.insert(path.to_owned(), BASE64.decode(data.as_bytes()).unwrap());
            state.revisions.insert(path.to_owned(), revision.unwrap_or_default() + 1);
            StatusCode::CREATED.into_response()
        }
        Method::DELETE => {
            let expected = revision_id.map(|revision_id| format!("rev={revision_id}"));
            if uri.query() != expected.as_deref() {
                return StatusCode::CONFLICT.into_response();
            }
            state.files.remove(path);
            state.revisions.remove(path);
            StatusCode::OK.into_response()
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

fn open(address: &str, credentials: &str) -> BackupLocation {
    let credentials = Some(Credentials::new(credentials));
    backend::open(address, BackupTargetAccess { credentials, ..BackupTargetAccess::default() })
        .unwrap()
}

fn head(created_ms: u64) -> ArchiveHeader {
    let cluster: Name = "default".parse().unwrap();
    let cluster_id = ClusterId::derive(1, &cluster);
    let created_at = Timestamp::from_millis(created_ms);
    ArchiveHeader {
        cluster,
        cluster_id,
        created_at,
        build: String::new(),
        ancestors: AncestorClusters::new(),
        rest: Map::new(),
    }
}

#[test]
fn backup_of_a_drill_is_restored_only_if_the_user_names_its_cluster() {
    let real = head(1);
    let cluster: Name = "default-drill".parse().unwrap();
    let drill = ArchiveHeader {
        cluster_id: ClusterId::derive(2, &cluster),
        cluster: cluster.clone(),
        ancestors: [(real.cluster_id, real.created_at)].into(),
        ..head(2)
    };
    let entry = |name: &str, head| catalog::ArchiveEntry::new(name.to_owned(), head);
    let archives = [entry("drill", &drill), entry("real", &real)];
    let chosen = |cluster| {
        catalog::choose_cluster_to_restore(&archives, cluster).unwrap().archives[0].name.clone()
    };

    assert_eq!([chosen(None), chosen(Some(&cluster))], ["real", "drill"]);
}

/// Returns an archive that has a valid header and arbitrary content.
fn archive(created_ms: u64) -> Vec<u8> {
    let head = serde_json::to_vec(&head(created_ms)).unwrap();
    let length = u32::try_from(head.len()).unwrap().to_le_bytes();
    [&b"raptBKUP"[..], &4u32.to_le_bytes(), &length, &head, &vec![7; 100_000]].concat()
}

/// Writes three backups and keeps two, then finds the latest, even without the index.
async fn writes_keeps_and_finds(kind: Kind, address: &str, credentials: &str, prefix: &str) {
    let (server, state) = serve(kind).await;
    let address = address.replace("HOST", &server.to_string());
    let target = open(&address, credentials);
    let empty = catalog::download_archive(&target, None).await.unwrap_err();
    assert!(empty.to_string().contains("there is no backup"), "{empty}");
    for day in 1..=3 {
        let written =
            catalog::upload_archive_and_prune(&target, &head(day), &archive(day), 2).await.unwrap();
        assert_eq!(written.removed.len(), usize::from(day == 3), "{kind:?} {written:?}");
    }
    let found = catalog::download_archive(&target, None).await.unwrap();
    assert_eq!((&found.bytes, found.older.len()), (&archive(3), 1));
    let one = open(&address.replacen("place", &format!("place/{}", found.name), 1), credentials);
    assert_eq!(catalog::download_archive(&one, None).await.unwrap().bytes, found.bytes);
    let index = format!("{prefix}raptor.index.json");
    let known = state.lock().unwrap().files.insert(index.clone(), b"{\"vers".to_vec());
    assert!(known.is_some(), "{kind:?}: there is no {index}");
    assert_eq!(catalog::download_archive(&target, None).await.unwrap(), found, "{kind:?}");
    let written =
        catalog::upload_archive_and_prune(&target, &head(4), &archive(4), 2).await.unwrap();
    assert_eq!(written.removed.len(), 1, "{kind:?} {written:?}");
    let (files, invalid_requests) = {
        let state = state.lock().unwrap();
        let names = state.files.keys().filter(|path| !path.ends_with('/')).cloned();
        (names.collect::<Vec<String>>(), state.invalid_requests.clone())
    };
    assert_eq!(
        (files.len(), invalid_requests),
        (3, Vec::new()),
        "{kind:?}: two and their index: {files:?}"
    );
    assert!(files.iter().all(|path| path.starts_with(prefix)), "{files:?}");
    let name = "volumes/a/data/0b";
    target.backend.put(name, b"pack").await.unwrap();
    assert_eq!(target.backend.get(name).await.unwrap().unwrap(), b"pack", "{kind:?}");
    target.backend.delete(name).await.unwrap();
    assert_eq!(target.backend.get(name).await.unwrap(), None, "{kind:?}");
    // Wrong credentials give no access.
    let closed = open(&address, "you:nothing more");
    let refused = catalog::download_archive(&closed, None).await.unwrap_err().to_string();
    assert!(refused.contains("403 Forbidden") && !refused.contains("nothing"), "{refused}");
}

#[tokio::test]
async fn backups_can_be_stored_on_a_plain_http_server() {
    let address = "http://HOST/a/place";
    writes_keeps_and_finds(Kind::Plain, address, "me:pass:word\n", "/a/place/").await;
}

#[tokio::test]
async fn backups_can_be_stored_over_webdav_which_creates_directories() {
    let address = "webdav://HOST/dav/place";
    writes_keeps_and_finds(Kind::WebDav, address, "t0ken", "/dav/place/").await;
}

#[tokio::test]
async fn backups_can_be_stored_in_s3_with_signed_requests() {
    let address = "s3://bucket/place?region=eu-1&endpoint=http://HOST";
    writes_keeps_and_finds(Kind::S3, address, "AKID hush session", "/bucket/place/").await;
}

#[tokio::test]
async fn backups_can_be_stored_in_couchdb_with_revisions() {
    let address = "couchdb://HOST/place";
    writes_keeps_and_finds(Kind::Couch, address, "me:pass:word", "/place/").await;
}

#[tokio::test]
async fn backup_fails_when_the_stored_file_differs_from_the_written_one() {
    let (server, state) = serve(Kind::Plain).await;
    state.lock().unwrap().corrupts_files = true;
    let target = open(&format!("http://{server}/place"), "me:pass:word");
    let error =
        catalog::upload_archive_and_prune(&target, &head(1), b"archive", 2).await.unwrap_err();
    assert!(error.to_string().contains("the stored file differs from the written one"), "{error}");
    let left: Vec<String> = state.lock().unwrap().files.keys().cloned().collect();
    assert!(left.is_empty(), "a failed attempt left files: {left:?}");
}

#[tokio::test]
async fn backup_succeeds_when_old_backups_cannot_be_deleted() {
    let (server, state) = serve(Kind::Plain).await;
    state.lock().unwrap().is_append_only = true;
    let target = open(&format!("http://{server}/place"), "me:pass:word");
    for day in 1..=3 {
        let written =
            catalog::upload_archive_and_prune(&target, &head(day), &archive(day), 1).await.unwrap();
        let left = written.left.map_or_default(|error| error.to_string());
        assert_eq!((written.removed.len(), left.contains("403")), (0, day > 1), "{left}");
    }
    state.lock().unwrap().is_append_only = false;
    let written =
        catalog::upload_archive_and_prune(&target, &head(4), &archive(4), 1).await.unwrap();
    assert_eq!((written.removed.len(), written.left), (3, None));
}

#[tokio::test]
async fn rebuilt_backup_index_ignores_files_that_a_user_added() {
    let directory = tempfile::tempdir().unwrap();
    let target =
        backend::open(directory.path().to_str().unwrap(), BackupTargetAccess::default()).unwrap();
    std::fs::write(directory.path().join("before-upgrade.raptor"), archive(1)).unwrap();
    for day in 2..=3 {
        catalog::upload_archive_and_prune(&target, &head(day), &archive(day), 1).await.unwrap();
        std::fs::write(directory.path().join("raptor.index.json"), "").unwrap();
    }
    assert!(directory.path().join("before-upgrade.raptor").exists());
    assert_eq!(
        std::fs::read_dir(directory.path()).unwrap().count(),
        3,
        "its own file, one backup, and the index"
    );
}

#[tokio::test]
async fn backups_are_found_when_the_index_does_not_list_them() {
    let directory = tempfile::tempdir().unwrap();
    let target =
        backend::open(directory.path().to_str().unwrap(), BackupTargetAccess::default()).unwrap();
    for day in 1..=2 {
        catalog::upload_archive_and_prune(&target, &head(day), &archive(day), 5).await.unwrap();
    }
    let cluster: Name = "default".parse().unwrap();
    let found = catalog::download_archive(&target, None).await.unwrap();
    let list = directory.path().join("raptor.index.json");
    let of_another = std::fs::read_to_string(&list).unwrap().replace("\"default\"", "\"other\"");
    for index in ["{\"version\":1,\"archives\":[]}", "{\"version\":1}", &of_another] {
        std::fs::write(&list, index).unwrap();
        assert_eq!(
            catalog::download_archive(&target, Some(&cluster)).await.unwrap(),
            found,
            "{index}"
        );
    }
    std::fs::write(&list, "{\"version\":1,\"archives\":[]}").unwrap();
    assert_eq!(catalog::download_archive(&target, None).await.unwrap(), found);
    let written =
        catalog::upload_archive_and_prune(&target, &head(3), &archive(3), 1).await.unwrap();
    assert_eq!(written.removed.len(), 2, "found archives count as well: {written:?}");
}

#[test]
fn backup_credentials_are_sent_only_over_tls() {
    let credentials = Some(Credentials::new("me:password"));
    let access = BackupTargetAccess { credentials, ..BackupTargetAccess::default() };
    let error = backend::open("http://example.org/b", access).err().unwrap().to_string();
    assert!(error.contains("credentials are only sent over TLS") && !error.contains("password"));
}
