//! Runs the Docker CLI, and creates images and networks for tests.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// The label on every container and network of a test run. Its value is the name of the run.
pub const LABEL: &str = "raptor.test.run";

/// Returns the name of this run of `./runtests.sh`. The script uses it to clean up after killed
/// tests.
pub fn run_name() -> String {
    std::env::var("RAPTOR_TEST_RUN").unwrap_or_else(|_| format!("pid-{}", std::process::id()))
}

/// Returns the image from which the test hosts are started.
///
/// # Panics
/// If `./runtests.sh` has not set it.
pub fn image() -> String {
    image_named_by("RAPTOR_TEST_IMAGE")
}

/// Returns the image of the second kind of test host, which has the newest programs.
///
/// # Panics
/// If `./runtests.sh` has not set it.
pub fn forky_image() -> String {
    image_named_by("RAPTOR_TEST_FORKY_IMAGE")
}

/// Returns whether this run starts all its hosts from [`forky_image`].
pub fn is_forky() -> bool {
    std::env::var("RAPTOR_TEST_FORKY_IMAGE").is_ok_and(|forky| forky == image())
}

fn image_named_by(variable: &str) -> String {
    std::env::var(variable).unwrap_or_else(|_| {
        panic!("{variable} is not set: run ./runtests.sh, which starts Docker and builds it")
    })
}

/// Builds the test image with additional Dockerfile `steps`, and returns its id. Docker caches the
/// image for other tests and later runs.
pub fn image_with(steps: &str) -> String {
    image_with_files(steps, &[])
}

/// The same as [`image_with`], for `steps` that copy `files` by their file names.
pub fn image_with_files(steps: &str, files: &[&Path]) -> String {
    // Otherwise two tests that start at the same time would both build it.
    let lock = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("images.lock")).unwrap();
    lock.lock().unwrap();
    let directory = tempfile::tempdir().unwrap();
    for file in files {
        fs::copy(file, directory.path().join(file.file_name().unwrap())).unwrap();
    }
    fs::write(directory.path().join("Dockerfile"), format!("FROM {}\n{steps}", image())).unwrap();
    docker(&["build", "--quiet", directory.path().to_str().unwrap()])
}

/// Builds an image with shells, Perl and a few tools, and returns its name. It has a tenth of the
/// size of [`image`], which helps tests that copy an app's image between Docker engines.
pub fn small_image() -> String {
    // The `cp` of rust-coreutils, which is first in forky's `PATH`, fails with these `--parents`.
    const STEPS: &str = r"RUN PATH=/usr/bin && mkdir -p /small/tmp /small/usr/bin /small/usr/lib /small/usr/lib64 \
 && cd /usr/bin && ln -s usr/bin usr/lib usr/lib64 /small \
 && tools='sh bash perl cat chmod chown ln mkdir mkfifo sleep' && cp -L $tools /small/usr/bin \
 && libraries=$(ldd $tools | grep -o '/[^ ]*' | sed 's,^/lib,/usr/lib,' | sort -u) \
 && cp -rL --parents $libraries /usr/lib/*/perl-base /etc/passwd /etc/group /etc/nsswitch.conf /small
FROM scratch
COPY --from=0 /small /
";
    let name = format!("{}-small", image());
    docker(&["tag", &image_with(STEPS), &name]);
    name
}

/// Runs `docker`. Returns its standard output without the last line break.
///
/// # Errors
/// Returns the standard error of a failed command.
pub fn try_docker(arguments: &[&str]) -> Result<String, String> {
    let output = Command::new("docker")
        .args(arguments)
        .output()
        .map_err(|why| format!("docker: {why}: run ./runtests.sh, which installs and starts it"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    } else {
        let mut error = String::from_utf8_lossy(&output.stderr).into_owned();
        if error.contains("Cannot connect to the Docker daemon") {
            write!(error, "run ./runtests.sh, which starts one").unwrap();
        }
        Err(error)
    }
}

/// The same as [`try_docker`], for commands that must succeed.
///
/// # Panics
/// If the command fails.
#[track_caller]
pub fn docker(arguments: &[&str]) -> String {
    try_docker(arguments)
        .unwrap_or_else(|why| panic!("docker {}: {}", arguments.join(" "), why.trim_end()))
}

/// A bridge network that belongs to one test. Dropping this removes it by its id.
pub struct Network {
    /// The id that Docker assigned to the network.
    pub id: String,
    /// The first three bytes of its addresses.
    prefix: [u8; 3],
}

/// Keeps the subnets of one process apart. The process id keeps those of different processes apart.
static NEXT_SUBNET: AtomicU32 = AtomicU32::new(0);

impl Network {
    /// Creates a network with an unused /24.
    pub fn create() -> Self {
        Self::create_with(|_| Vec::new())
    }

    /// The same as [`Self::create`], with IPv6 addresses as well.
    pub fn create_ipv6() -> Self {
        Self::create_with(|[_, b, c]| {
            let subnet = format!("fd99:{b:x}:{c:x}::/64");
            vec!["--ipv6".to_owned(), "--subnet".to_owned(), subnet]
        })
    }

    /// The same as [`Self::create`], but the containers can reach only the host, not each other.
    pub fn create_isolated() -> Self {
        let option = "com.docker.network.bridge.enable_icc=false";
        Self::create_with(|_| vec!["--opt".to_owned(), option.to_owned()])
    }

    fn create_with(extra: impl Fn([u8; 3]) -> Vec<String>) -> Self {
        let label = format!("{LABEL}={}", run_name());
        for _ in 0..200 {
            let number = std::process::id()
                .wrapping_mul(61)
                .wrapping_add(NEXT_SUBNET.fetch_add(1, Ordering::Relaxed));
            let prefix = [
                10,
                201 + u8::try_from(number / 251 % 50).unwrap(),
                u8::try_from(number % 251).unwrap(),
            ];
            let [a, b, c] = prefix;
            let subnet = format!("{a}.{b}.{c}.0/24");
            let name = format!("raptor-test-{}-{number}", std::process::id());
            let extra = extra(prefix);
            let mut arguments = vec!["network", "create", "--subnet", &subnet, "--label", &label];
            arguments.extend(extra.iter().map(String::as_str));
            arguments.push(&name);
            match try_docker(&arguments) {
                Ok(id) => return Self { id, prefix },
                Err(why) if why.contains("overlaps") || why.contains("already exists") => {}
                Err(why) => panic!("docker network create --subnet {subnet}: {why}"),
            }
        }
        panic!("no free subnet in 10.201.0.0 to 10.250.0.0");
    }

    /// Returns the address whose last byte is `host` (2 to 254).
    pub fn address(&self, host: u8) -> String {
        let [a, b, c] = self.prefix;
        format!("{a}.{b}.{c}.{host}")
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A container that is still connected would prevent the removal. Only disconnect it here,
        // because its owner removes it.
        let template = "{{range $id, $_ := .Containers}}{{$id}} {{end}}";
        let attached = try_docker(&["network", "inspect", "-f", template, &self.id]);
        for id in attached.unwrap_or_default().split_whitespace() {
            let _gone_meanwhile = try_docker(&["network", "disconnect", "-f", &self.id, id]);
        }
        let removed = try_docker(&["network", "rm", &self.id]);
        assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
    }
}
