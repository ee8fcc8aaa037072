//! The conformance suite, which checks that a driver behaves as [`Driver`] requires. The tests of
//! the built-in drivers run it, and `raptor compute conformance` runs it on a plug-in.

use std::fmt::Debug;
use std::slice;
use std::time::{Duration, Instant};

use data_encoding::BASE32_NOPAD;
use futures_util::future::BoxFuture;
use raptor_api::error::format_error_chain;
use raptor_model::{ClusterId, Labels, Machine, MachineCapabilities, MachineSpec, Name, RequestId};

use crate::compute::{ComputeError, Driver};
use crate::ssh::HostError;

/// The number of times that the suite interrupts the creation of a machine at a random moment.
const INTERRUPTIONS: u32 = 6;

/// The outcome of checking one requirement.
#[derive(Debug)]
pub struct CheckResult {
    /// The requirement as a phrase about the driver, such as "leaves nothing behind".
    pub requirement: &'static str,
    /// The time that the check took.
    pub took: Duration,
    /// The way in which the driver has failed the check, or `None` if it has passed.
    pub fault: Option<ConformanceViolation>,
}

/// The reason why a conformance check has failed.
#[derive(Debug, thiserror::Error)]
pub enum ConformanceViolation {
    /// The driver returned an error for an operation that should succeed.
    #[error(transparent)]
    Failed(#[from] ComputeError),
    /// The driver returned another value than the suite expected.
    #[error("{what}: expected {expected}, found {found}")]
    Differs {
        /// A description of the compared value, such as "the machine's name".
        what: &'static str,
        /// The expected value in `Debug` format.
        expected: String,
        /// The driver's value in `Debug` format.
        found: String,
    },
    /// The login to a machine that the driver created has failed.
    #[error("cannot log in: {0}")]
    Login(LoginError),
    /// The suite itself has failed, because the system provides no random numbers or a name is
    /// invalid.
    #[error("the test suite failed: {0}")]
    Suite(String),
}

type Verdict<T = ()> = Result<T, ConformanceViolation>;

/// The reason why the login to a new machine has failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// The driver did not return an SSH address for the machine.
    #[error("the plug-in does not return the machine's address (`ssh`)")]
    NoAddress,
    /// The SSH connection has failed.
    #[error("{}", format_error_chain(.0.as_ref()))]
    Ssh(Box<HostError>),
    /// The login succeeded, but the test command `true` failed.
    #[error("`true` exited with status {status}")]
    CommandFailed {
        /// The exit status of the command.
        status: i32,
    },
}

/// A callback that tries to log in to a new machine.
pub type LoginCheck<'a> =
    dyn Fn(Machine) -> BoxFuture<'a, Result<(), LoginError>> + Send + Sync + 'a;

/// The options for one run of the conformance suite.
#[derive(Default)]
pub struct ConformanceOptions<'a> {
    /// The public SSH keys that every test machine must accept, as lines of `authorized_keys`.
    pub authorized_keys: Vec<String>,
    /// The typical time to create a machine, within which creations are interrupted at random. If
    /// it is `None`, the suite uses the time that it measures for an earlier creation.
    pub create_time: Option<Duration>,
    /// The callback that tests the login to a machine. If it is `None`, that check is skipped.
    pub log_in: Option<Box<LoginCheck<'a>>>,
}

/// Returns the number of machines that [`run`] creates and destroys if the driver works. `logs_in`
/// says whether [`ConformanceOptions::log_in`] is set.
pub fn machine_count(logs_in: bool) -> u32 {
    let checks = REQUIREMENTS.iter().map(|(_, check)| check);
    checks.filter(|check| logs_in || **check != Check::LogIn).map(|check| check.machines()).sum()
}

/// Checks every requirement of [`Driver`], passes each result to `on_result`, and returns all
/// results in order.
///
/// This creates and destroys [`machine_count`] real machines. After a violation the suite cleans up
/// and continues, unless the driver cannot create machines at all.
pub async fn run<'a>(
    compute: &'a dyn Driver,
    options: ConformanceOptions<'a>,
    mut on_result: impl FnMut(&CheckResult),
) -> Vec<CheckResult> {
    let mut results = Vec::new();
    let mut suite = match Suite::new(compute, options) {
        Ok(suite) => suite,
        Err(fault) => {
            let promise = "the system provides random numbers";
            return vec![CheckResult {
                requirement: promise,
                took: Duration::ZERO,
                fault: Some(fault),
            }];
        }
    };
    for (promise, check) in REQUIREMENTS {
        if check == Check::LogIn && suite.options.log_in.is_none() {
            continue;
        }
        let start = Instant::now();
        let fault = suite.check(check).await.err();
        let result = CheckResult { requirement: promise, took: start.elapsed(), fault };
        on_result(&result);
        let is_broken = result.fault.is_some();
        results.push(result);
        if is_broken {
            suite.clean_up().await;
            if check == Check::Available {
                break;
            }
        }
    }
    results
}

/// One test of the suite. [`REQUIREMENTS`] states the requirement that each of them checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    Available,
    UnknownRequest,
    LogIn,
    OneMachinePerRequest,
    SeparatesClusters,
    DestroysOnlyItsMachine,
    Interrupted,
    NothingLeft,
}

impl Check {
    /// Returns the number of machines that this check creates.
    fn machines(self) -> u32 {
        match self {
            Self::Available | Self::UnknownRequest | Self::NothingLeft => 0,
            Self::LogIn | Self::DestroysOnlyItsMachine => 1,
            Self::OneMachinePerRequest => 2,
            Self::SeparatesClusters => 3,
            Self::Interrupted => INTERRUPTIONS,
        }
    }
}

/// The description of each requirement with its check, in the order in which the checks run.
const REQUIREMENTS: [(&str, Check); 8] = [
    ("reports whether it can create machines", Check::Available),
    ("finds no machine for an unknown request", Check::UnknownRequest),
    ("accepts the given SSH keys", Check::LogIn),
    (
        "creates only one machine for each request, however often it is called",
        Check::OneMachinePerRequest,
    ),
    ("separates the machines of different clusters", Check::SeparatesClusters),
    ("destroys the right machine and no other", Check::DestroysOnlyItsMachine),
    ("continues an interrupted create", Check::Interrupted),
    ("leaves nothing behind", Check::NothingLeft),
];

struct Suite<'a> {
    compute: &'a dyn Driver,
    options: ConformanceOptions<'a>,
    /// The random cluster to which most test machines belong.
    ours: ClusterId,
    /// A second random cluster, for checking that the driver keeps clusters apart.
    theirs: ClusterId,
}

impl<'a> Suite<'a> {
    fn new(compute: &'a dyn Driver, options: ConformanceOptions<'a>) -> Verdict<Self> {
        Ok(Self { compute, options, ours: random_cluster()?, theirs: random_cluster()? })
    }

    async fn check(&mut self, check: Check) -> Verdict {
        match check {
            Check::Available => {
                self.compute.check().await.map(|_| ()).map_err(ConformanceViolation::from)
            }
            Check::UnknownRequest => self.has_no_machines(self.ours).await,
            Check::LogIn => self.accepts_the_keys().await,
            Check::OneMachinePerRequest => self.one_request_creates_one_machine().await,
            Check::SeparatesClusters => self.separates_clusters().await,
            Check::DestroysOnlyItsMachine => self.destroys_only_the_given_machine().await,
            Check::Interrupted => self.continues_an_interrupted_create().await,
            Check::NothingLeft => {
                self.has_no_machines(self.ours).await?;
                self.has_no_machines(self.theirs).await
            }
        }
    }

    /// Destroys the machines that a failed check has left behind, as far as the driver lists them.
    async fn clean_up(&self) {
        for cluster in [self.ours, self.theirs] {
            for machine in self.compute.list(cluster).await.unwrap_or_default() {
                let _ = self.compute.destroy(&machine).await;
            }
        }
    }

    /// Builds a machine request with a random id, so that several runs of the suite can share one
    /// engine.
    fn request(&self, name: &str, cluster: ClusterId) -> Verdict<MachineSpec> {
        let name: Name = name
            .parse()
            .map_err(|error| ConformanceViolation::Suite(format!("{name}: {error}")))?;
        let labels: Labels = [("zone".to_owned(), "home".to_owned())].into();
        let request_id = RequestId::from_bytes(random()?);
        let authorized_keys = self.options.authorized_keys.clone();
        let needs = MachineCapabilities::new();
        Ok(MachineSpec { request_id, cluster, name, labels, authorized_keys, ends_at: None, needs })
    }

    async fn has_no_machines(&self, cluster: ClusterId) -> Verdict {
        expect_equal(
            "the list of a cluster without machines",
            &self.compute.list(cluster).await?[..],
            &[],
        )?;
        let unknown = self.request("web-1", cluster)?.request_id;
        expect_equal("the machine of an unknown request", &self.compute.find(unknown).await?, &None)
    }

    async fn accepts_the_keys(&self) -> Verdict {
        let Some(log_in) = &self.options.log_in else { return Ok(()) };
        let machine = self.compute.create(&self.request("web-1", self.ours)?).await?;
        let result = log_in(machine.clone()).await;
        self.compute.destroy(&machine).await?;
        result.map_err(ConformanceViolation::Login)
    }

    async fn one_request_creates_one_machine(&mut self) -> Verdict {
        let compute = self.compute;
        let cluster = self.ours;
        let spec = self.request("web-1", cluster)?;
        let start = Instant::now();
        let (first, second) = tokio::join!(compute.create(&spec), compute.create(&spec));
        let first = first?;
        let second = second?;
        self.options.create_time.get_or_insert(start.elapsed());
        expect_matches_spec(&first, &spec)?;
        expect_equal("the machine of a second create at the same time", &second, &first)?;
        expect_equal("the machine of a later create", &compute.create(&spec).await?, &first)?;
        expect_equal(
            "the machine of the request",
            &compute.find(spec.request_id).await?,
            &Some(first.clone()),
        )?;
        let listed = compute.list(cluster).await?;
        expect_equal("the cluster's list", listed.as_slice(), slice::from_ref(&first))?;
        compute.destroy(&first).await?;
        compute.destroy(&first).await?;
        expect_equal(
            "the machine of the request, after it was destroyed",
            &compute.find(spec.request_id).await?,
            &None,
        )?;
        let again = compute.create(&spec).await?;
        expect_matches_spec(&again, &spec)?;
        Ok(compute.destroy(&again).await?)
    }

    async fn separates_clusters(&self) -> Verdict {
        let compute = self.compute;
        let first = self.request("web-1", self.ours)?;
        let second = self.request("web-2", self.ours)?;
        let foreign = self.request("web-1", self.theirs)?;
        let (first, second, foreign) =
            tokio::join!(compute.create(&first), compute.create(&second), compute.create(&foreign));
        let machines = [first?, second?, foreign?];

        let (ours, theirs) = machines.split_at(2);
        expect_equal("our cluster's list", compute.list(self.ours).await?.as_slice(), ours)?;
        expect_equal(
            "the other cluster's list",
            compute.list(self.theirs).await?.as_slice(),
            theirs,
        )?;
        for machine in &machines {
            let found = compute.find(machine.request_id).await?;
            expect_equal("the machine of a request", &found, &Some(machine.clone()))?;
            compute.destroy(machine).await?;
        }
        Ok(())
    }

    /// Checks that a record with a machine's id, but with another cluster or request, does not
    /// destroy that machine.
    async fn destroys_only_the_given_machine(&self) -> Verdict {
        let compute = self.compute;
        let machine = compute.create(&self.request("web-1", self.ours)?).await?;
        let other_request_id = self.request("web-1", self.ours)?.request_id;
        for forged in [
            Machine { cluster: self.theirs, ..machine.clone() },
            Machine { request_id: other_request_id, ..machine.clone() },
        ] {
            compute.destroy(&forged).await?;
            let found = compute.find(machine.request_id).await?;
            let what = "the machine, after a destroy with its id and other tags";
            expect_equal(what, &found, &Some(machine.clone()))?;
        }
        Ok(compute.destroy(&machine).await?)
    }

    /// Checks that repeating an interrupted `create` results in exactly one machine. Until it is
    /// repeated, the machine of the interrupted call may or may not appear.
    async fn continues_an_interrupted_create(&self) -> Verdict {
        let compute = self.compute;
        let cluster = self.ours;
        let create_time = self.options.create_time.unwrap_or(Duration::from_secs(1));
        for _ in 0..INTERRUPTIONS {
            let spec = self.request("web-1", cluster)?;
            let point = create_time.mul_f64(f64::from(random::<1>()?[0]) / 255.0);
            let _interrupted = tokio::time::timeout(point, compute.create(&spec)).await;
            if let Some(found) = compute.find(spec.request_id).await? {
                expect_matches_spec(&found, &spec)?;
            }
            let machine = compute.create(&spec).await?;
            expect_matches_spec(&machine, &spec)?;
            let listed = compute.list(cluster).await?;
            expect_equal(
                "the list after an interrupted create",
                listed.as_slice(),
                slice::from_ref(&machine),
            )?;
            compute.destroy(&machine).await?;
            expect_equal(
                "the list after it was destroyed",
                &compute.list(cluster).await?[..],
                &[],
            )?;
            expect_equal(
                "the machine after it was destroyed",
                &compute.find(spec.request_id).await?,
                &None,
            )?;
        }
        Ok(())
    }
}

/// Checks that `machine` has the request id, the cluster and the name that `spec` asked for.
fn expect_matches_spec(machine: &Machine, spec: &MachineSpec) -> Verdict {
    expect_equal("the machine's request", &machine.request_id, &spec.request_id)?;
    expect_equal("the machine's cluster", &machine.cluster, &spec.cluster)?;
    expect_equal("the machine's name", &machine.name, &spec.name)
}

fn expect_equal<T: PartialEq + Debug + ?Sized>(
    what: &'static str,
    found: &T,
    expected: &T,
) -> Verdict {
    if found == expected {
        return Ok(());
    }
    Err(ConformanceViolation::Differs {
        what,
        expected: format!("{expected:?}"),
        found: format!("{found:?}"),
    })
}

fn random<const N: usize>() -> Verdict<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| ConformanceViolation::Suite(error.to_string()))?;
    Ok(bytes)
}

fn random_cluster() -> Verdict<ClusterId> {
    let id = BASE32_NOPAD.encode(&random::<16>()?);
    id.parse().map_err(|error| ConformanceViolation::Suite(format!("{id}: {error}")))
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::{assert_conforms, fresh_cluster, fresh_spec, spec};
