//! Tests `balance: hash` in front of three nginx caches. Each of the three members has its own
//! network namespace and gateway. The caches run on two of the members.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use raptor_model::TaskId;
use serde_json::Value;

use crate::support::namespace::Shape;
use crate::support::process::{MARK, Process};
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(90);
const MEMBERS: usize = 3;
const KEYS: usize = 45;

/// A script that waits while the file `hold` exists, and then starts nginx as a single process.
const CACHE: &str = r#"while [ -e "$FOLDER/hold" ]; do sleep 0.1; done
cat >nginx.conf <<END
daemon off; master_process off; user root root; pid nginx.pid; error_log stderr;
events {}
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp;
  scgi_temp_path tmp;
  proxy_cache_path cache keys_zone=all:1m;
  server {
    listen 127.0.0.1:$1;
    location / {
      proxy_pass http://unix:$FOLDER/origin.sock;
      proxy_cache all;
      proxy_cache_valid 200 1h;
      add_header X-Cache "${RAPTOR_TASK##*/} \$pid \$upstream_cache_status";
    }
  }
}
END
PATH=$PATH:/usr/sbin exec nginx -p "$PWD" -c nginx.conf
"#;

/// The contents of a response's `X-Cache` header.
#[derive(Debug)]
struct CacheResponse {
    task: TaskId,
    pid: i32,
    is_hit: bool,
}

/// For each key, the slot of the cache that has served it.
type Owners = Vec<u32>;

struct Site {
    sandbox: Sandbox,
    shape: Shape,
    /// The members that run caches, as a YAML list.
    machines: String,
    origin_requests: Arc<AtomicUsize>,
}

impl Site {
    fn new() -> Self {
        let sandbox = Sandbox::new();
        let shape = Shape::new(&sandbox, MEMBERS, &[(0, 1), (0, 2)]);
        let raptor = |index| shape.space(index).enter(&sandbox, env!("CARGO_BIN_EXE_raptor"));
        raptor(0).args(["spawn", "--name", "m0"]).success();
        for index in 1..MEMBERS {
            let ticket = sandbox.raptor(["ticket", "create"]).success().stdout;
            let home = sandbox.path().join(format!("m{index}"));
            fs::create_dir(&home).unwrap();
            // Disable DNS, or the agent would change the resolver of the host that runs the test.
            fs::write(home.join("mutable_config.json"), "{\"dns\": {\"enabled\": \"off\"}}")
                .unwrap();
            let join = raptor(index).arg("--home").arg(&home).args(["join", "-"]);
            join.stdin(ticket).success();
        }
        let members = sandbox.wait_for_alive(MEMBERS);
        let machines = format!("[{}, {}]", members[0]["name"], members[1]["name"]);
        fs::write(sandbox.path().join("cache.sh"), CACHE).unwrap();

        // A Unix socket is reachable from all network namespaces.
        let origin = UnixListener::bind(sandbox.path().join("origin.sock")).unwrap();
        let origin_requests = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&origin_requests);
        thread::spawn(move || {
            for mut stream in origin.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                lines.take_while(|line| !line.is_empty()).for_each(drop);
                count.fetch_add(1, Ordering::SeqCst);
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
            }
        });
        Self { sandbox, shape, machines, origin_requests }
    }

    fn deploy(&self, x_raptor: &str) {
        let directory = self.sandbox.path();
        let machines = &self.machines;
        let text = format!(
            "name: site
services:
  cache:
    provider: {{type: process, options: {{command: sh cache.sh $$PORT, files: [cache.sh]}}}}
    environment: {{FOLDER: '{}', {MARK}: '${{{MARK}}}'}}
    user: '${{RAPTOR_TEST_UID}}'
    x-ports: ['site.test:8000/http']
    x-machines: {machines}
    x-raptor: {x_raptor}
    deploy: {{replicas: 3, update_config: {{monitor: 100ms}}}}
",
            directory.display()
        );
        fs::write(directory.join("compose.yaml"), text).unwrap();
        self.sandbox.raptor(["deploy"]).arg(directory.join("compose.yaml")).success();
    }

    fn inspect(&self) -> Value {
        let run = self.sandbox.raptor(["service", "inspect", "site/cache"]).success();
        run.stdout_json()["service"].clone()
    }

    fn get(&self, member: usize, path: &str) -> Result<CacheResponse, String> {
        let text = self.shape.space(member).inside(|| {
            let mut stream = TcpStream::connect("127.0.0.1:80")?;
            stream.set_read_timeout(Some(LIMIT))?;
            let request =
                format!("GET {path} HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes())?;
            let mut text = String::new();
            stream.read_to_string(&mut text).map(|_| text)
        });
        let text = text.map_err(|error| error.to_string())?;
        let header = text.lines().find_map(|line| line.strip_prefix("X-Cache: "));
        let words: Vec<&str> = header.unwrap_or_default().split(' ').collect();
        let [task, pid, status] = words[..] else { return Err(text) };
        Ok(CacheResponse {
            task: task.parse().unwrap(),
            pid: pid.parse().unwrap(),
            is_hit: status == "HIT",
        })
    }

    /// Requests each key through each member. A new `query` makes every cache miss, but does not
    /// change the hash key.
    fn round(&self, query: &str) -> Result<Vec<Vec<CacheResponse>>, String> {
        let request_from_all = |key: usize| {
            let members = (0..MEMBERS).map(|turn| (key + turn) % MEMBERS);
            members.map(|member| self.get(member, &format!("/{key}?{query}"))).collect()
        };
        (0..KEYS).map(request_from_all).collect()
    }

    /// Waits for a round in which each key goes to a single cache and misses only once, and whose
    /// owners satisfy `is_wanted`.
    fn wait_for_owners(&self, what: &str, is_wanted: impl Fn(&Owners) -> bool) -> Owners {
        wait_until(LIMIT, what, || {
            let before = self.origin_requests.load(Ordering::SeqCst);
            let round = self.round(&rand::random::<u64>().to_string())?;
            let fetched = self.origin_requests.load(Ordering::SeqCst) - before;
            let owners: Owners = round.iter().map(|responses| responses[0].task.slot()).collect();
            if misses(&round) != KEYS || fetched != KEYS || !is_wanted(&owners) {
                return Err(format!("{} misses, {fetched} fetched, {owners:?}", misses(&round)));
            }
            report(what, &round);
            Ok(owners)
        })
    }
}

fn misses(round: &[Vec<CacheResponse>]) -> usize {
    round.iter().flatten().filter(|response| !response.is_hit).count()
}

fn report(what: &str, round: &[Vec<CacheResponse>]) {
    let mut counts = BTreeMap::<String, [usize; 2]>::new();
    for response in round.iter().flatten() {
        counts.entry(response.task.to_string()).or_default()[usize::from(!response.is_hit)] += 1;
    }
    println!("{what}: hits and misses {counts:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn each_key_has_one_cache_and_only_those_of_a_dead_cache_move_until_it_returns() {
    let site = Site::new();
    site.deploy("{}");
    wait_until(LIMIT, "the port on all members", || {
        (0..MEMBERS).try_for_each(|member| site.get(member, "/").map(drop))
    });
    let spread = site.round("spread").unwrap();
    report("without balance", &spread);
    assert!(misses(&spread) > KEYS);

    let tasks = || -> BTreeSet<String> {
        let service = site.inspect();
        service["tasks"].as_array().unwrap().iter().map(|task| task["id"].to_string()).collect()
    };
    let first_tasks = tasks();
    site.deploy("{balance: hash}");
    let all =
        site.wait_for_owners("three caches", |owners| (1..=3).all(|slot| owners.contains(&slot)));
    assert_eq!(tasks(), first_tasks, "the setting restarts nothing");
    wait_until(LIMIT, "the key in `inspect`", || {
        let service = site.inspect();
        if service["hash_key"] == "path" { Ok(()) } else { Err(service) }
    });

    let victim = site.get(0, "/0").unwrap();
    let hold = site.sandbox.path().join("hold");
    fs::write(&hold, "").unwrap();
    Process::find(victim.pid).unwrap().kill();
    site.round("killed").unwrap();
    let dead = victim.task.slot();
    site.wait_for_owners("one is dead", |owners| {
        all.iter().zip(owners).all(|(before, now)| (before == now) != (*before == dead))
    });
    fs::remove_file(hold).unwrap();
    site.wait_for_owners("it is back", |owners| *owners == all);

    site.sandbox.raptor(["service", "restart", "site/cache"]).success();
    site.wait_for_owners("all are replaced", |owners| *owners == all);
    wait_until(LIMIT, "only new tasks", || {
        let tasks = tasks();
        if tasks.is_disjoint(&first_tasks) { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
}
