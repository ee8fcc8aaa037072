//! Measures the replicated document at its limits, and compares the results with the aims. Run it
//! with `cargo bench --bench document`.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use raptor_model::{FieldChange, Genesis, SecretKey, Timestamp};
use raptor_store::document::{
    Batch, BatchReceiver, Document, DocumentStore, OpenedStore, encode_batch_frames,
};
use serde_json::{Value, json};

/// If this environment variable is set, the process only opens the store in that directory and
/// prints its memory usage.
const OPEN_STORE_VARIABLE: &str = "DOCUMENT_BENCH_OPEN";

/// The number of writes that share a flush.
const WRITES_PER_FLUSH: u64 = 100;

type Failure = Box<dyn std::error::Error>;

fn main() -> Result<(), Failure> {
    if let Some(directory) = std::env::var_os(OPEN_STORE_VARIABLE) {
        let opened = open(Path::new(&directory))?;
        println!("{}", resident_bytes()?);
        drop(opened);
        return Ok(());
    }
    println!("{:<64} {:>12} {:>12}", "figure", "measured", "aim");
    counters()?;
    newcomer()?;
    machines()?;
    one_difference()
}

fn show(figure: &str, measured: &str, aim: &str) {
    println!("{figure:<64} {measured:>12} {aim:>12}");
}

fn key() -> SecretKey {
    let mut number = 0u64;
    SecretKey::generate(|seed| {
        number += 1;
        seed[..8].copy_from_slice(&number.to_le_bytes());
    })
}

fn genesis() -> Result<Genesis, Failure> {
    Ok(Genesis { founder: key().node_id(), nonce: 1, name: "bench".parse()? })
}

fn open(directory: &Path) -> Result<OpenedStore, Failure> {
    Ok(DocumentStore::open(directory, &genesis()?, key().node_id())?)
}

fn now() -> Timestamp {
    SystemTime::now().into()
}

/// Returns the resident memory of this process in bytes.
fn resident_bytes() -> Result<u64, Failure> {
    let pages = std::fs::read_to_string("/proc/self/statm")?;
    Ok(pages.split(' ').nth(1).ok_or("no memory figure")?.parse::<u64>()? * 4096)
}

/// Returns the CPU time of this thread, which does not depend on other load on the host.
fn thread_cpu_time() -> Result<Duration, Failure> {
    let nanos = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(Duration::from_nanos(nanos.split(' ').next().ok_or("no time")?.parse()?))
}

/// Returns the resident memory of a new process that has opened `directory`.
fn resident_after_open(directory: &Path) -> Result<u64, Failure> {
    let output =
        Command::new(std::env::current_exe()?).env(OPEN_STORE_VARIABLE, directory).output()?;
    Ok(String::from_utf8(output.stdout)?.trim().parse()?)
}

fn disk_usage(directory: &Path) -> Result<u64, Failure> {
    std::fs::read_dir(directory)?.map(|file| Ok(file?.metadata()?.len())).sum()
}

fn megabytes(bytes: u64) -> String {
    format!("{}.{:02} MB", bytes / 1_000_000, bytes / 10_000 % 100)
}

fn set(path: &str, value: impl Into<Value>) -> Result<FieldChange, Failure> {
    Ok(FieldChange::Set { path: path.parse()?, value: value.into() })
}

/// Stores and applies a group of writes.
fn store_and_apply(opened: &mut OpenedStore, group: &[Batch]) -> Result<(), Failure> {
    let writes: Vec<Vec<Batch>> = group.iter().map(|batch| vec![batch.clone()]).collect();
    opened.store.append(&writes)?;
    opened.document.commit(group);
    if opened.store.is_rewrite_due() {
        opened.store.rewrite(&opened.document.snapshot())?;
    }
    Ok(())
}

fn counters() -> Result<(), Failure> {
    let count: u64 = std::env::var("WRITES").map_or(Ok(1_000_000), |count| count.parse())?;
    let directory = tempfile::tempdir()?;
    let key = key();
    let mut opened = open(directory.path())?;
    let mut round = |range: std::ops::Range<u64>| -> Result<Duration, Failure> {
        let mut took = Duration::ZERO;
        for first in range.step_by(usize::try_from(WRITES_PER_FLUSH)?) {
            let start = thread_cpu_time()?;
            let mut group = Vec::new();
            for index in first..first + WRITES_PER_FLUSH {
                let change = set(&format!("config.counter{}", index % 100), index)?;
                group.extend(opened.document.write(&key, now(), "count", &[change])?);
            }
            took += thread_cpu_time()?.saturating_sub(start);
            // Storing is not measured, because it depends on the speed of the disk.
            store_and_apply(&mut opened, &group)?;
        }
        Ok(took)
    };
    round(0..1_000)?;
    let early = round(1_000..11_000)?;
    let disk_before = disk_usage(directory.path())?;
    let memory_before = resident_bytes()?;
    round(11_000..count)?;
    let late = round(count..count + 10_000)?;
    let slower = late.as_secs_f64() / early.as_secs_f64();
    show(
        &format!("{count} writes to 100 keys: disk grew by"),
        &megabytes(disk_usage(directory.path())?.saturating_sub(disk_before)),
        "< 5 MB",
    );
    show("memory grew by", &megabytes(resident_bytes()?.saturating_sub(memory_before)), "< 3 MB");
    show("time of a write after them, beside the first", &format!("{slower:.2} x"), "<= 1.2 x");
    show("time of a write", &format!("{:.0} us", early.as_secs_f64() * 100.0), "");
    Ok(())
}

/// Creates a document with `count` entries, each from a separate write.
fn entries(count: u64) -> Result<(SecretKey, Document), Failure> {
    let key = key();
    let mut document = Document::new(genesis()?, key.node_id());
    for index in 0..count {
        let change = set(&format!("config.entry{index}"), index)?;
        let batch = document.write(&key, now(), "", &[change])?.ok_or("nothing written")?;
        document.commit(&[batch]);
    }
    Ok((key, document))
}

/// Synchronises `client` with `server` once. Returns the bytes exchanged, without the batches.
fn exchange(
    client: &mut Document,
    server: &Document,
    keep: impl FnOnce(&mut Document, Vec<Batch>) -> Result<(), Failure>,
) -> Result<usize, Failure> {
    let offer = client.build_sync_offer(now());
    let summary = server.build_sync_summary(&offer, now(), 1)?;
    let request = client.build_sync_request(&summary)?;
    let response = server.respond_to_sync(&request.message)?;
    let mut incoming = BatchReceiver::default();
    for frame in encode_batch_frames(&response.batches) {
        incoming.add(&frame)?;
    }
    let received = client.receive(incoming.into_batches(), now());
    keep(client, received.batches)?;
    Ok(offer.len() + summary.len() + request.message.len() + response.wanted.len())
}

fn newcomer() -> Result<(), Failure> {
    let (_, server) = entries(10_000)?;
    let directory = tempfile::tempdir()?;
    let OpenedStore { mut store, mut document, .. } = open(directory.path())?;
    let start = Instant::now();
    exchange(&mut document, &server, |document, batches| {
        store.append(std::slice::from_ref(&batches))?;
        document.commit(&batches);
        Ok(())
    })?;
    let took = start.elapsed();
    assert_eq!(document.digest(), server.digest());
    show("a newcomer takes over 10,000 entries", &format!("{} ms", took.as_millis()), "< 1 s");
    Ok(())
}

fn machines() -> Result<(), Failure> {
    let key = key();
    let empty = tempfile::tempdir()?;
    let full = tempfile::tempdir()?;
    open(empty.path())?;
    let mut opened = open(full.path())?;
    for index in 0..10_100u64 {
        let section = if index < 10_000 { "machines" } else { "members" };
        let id = format!("{:0>16}", index * 7_919_777);
        let record = json!({
            "name": format!("web-{index}"), "compute_type": "hetzner", "server_type": "cx22",
            "created_at": now(), "machine": format!("{}", 70_000_000 + index), "node": key.node_id(),
            "rule": "web", "driver_scope": "hetzner-3f9a", "labels": {"zone": "fsn1"},
            "access": {"kind": "ssh", "destination": format!("root@10.0.{}.{}", index / 250, index % 250)},
        });
        let change = set(&format!("{section}.{id}"), record)?;
        let batch = opened.document.write(&key, now(), "spawn", &[change])?.ok_or("no batch")?;
        opened.document.commit(&[batch]);
    }
    opened.store.rewrite(&opened.document.snapshot())?;
    let grown =
        resident_after_open(full.path())?.saturating_sub(resident_after_open(empty.path())?);
    show("10,000 machines and 100 members: memory", &megabytes(grown), "< 15 MB");
    show("their disk", &megabytes(disk_usage(full.path())?), "");
    Ok(())
}

fn one_difference() -> Result<(), Failure> {
    let (key, mut server) = entries(100_000)?;
    let mut client = Document::new(genesis()?, key.node_id());
    let received = client.receive(server.saved_batches().cloned().collect(), now());
    client.commit(&received.batches);
    let change = set("config.entry5", "new")?;
    let batch = server.write(&key, now(), "", &[change])?.ok_or("no batch")?;
    server.commit(&[batch]);
    let bytes = exchange(&mut client, &server, |document, batches| {
        document.commit(&batches);
        Ok(())
    })?;
    assert_eq!(client.digest(), server.digest());
    show("100,000 entries, one differs: bytes in two round trips", &bytes.to_string(), "< 10 KB");
    Ok(())
}
