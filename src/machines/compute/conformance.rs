//! The test suite for drivers. The tests of the built-in ones run it, and `raptor compute conformance` runs
//! it on a plug-in.

use std::fmt::Debug;
use std::slice;
use std::time::{Duration, Instant};

use data_encoding::BASE32_NOPAD;
use futures_util::future::BoxFuture;
use raptor_api::error::chain;
use raptor_model::{ClusterId, Labels, Machine, MachineSpec, Name, Needs, RequestId};

use crate::compute::{ComputeError, Driver};
use crate::ssh::HostError;

/// How often a create is interrupted at a random time.
const CRASHES: u32 = 6;

#[derive(Debug)]
pub struct CheckResult {
    /// The requirement, as a sentence about the driver.
    pub promise: &'static str,
    pub took: Duration,
    pub fault: Option<ConformanceViolation>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConformanceViolation {
    #[error(transparent)]
    Failed(#[from] ComputeError),
    /// It did something else.
    #[error("{what}: expected {expected}, found {found}")]
    Differs { what: &'static str, expected: String, found: String },
    /// Nobody can log in to a machine that it created.
    #[error("nobody can log in: {0}")]
    Login(LoginError),
    /// The system provides no random numbers, or a name is invalid.
    #[error("the test suite failed: {0}")]
    Suite(String),
}

type Verdict<T = ()> = Result<T, ConformanceViolation>;

/// Why the login to a new machine has failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    #[error("the plug-in does not return the machine's address (`ssh`)")]
    NoAddress,
    #[error("{}", chain(.0.as_ref()))]
    Ssh(Box<HostError>),
    #[error("`true` ended with status {status}")]
    CommandFailed { status: i32 },
}

/// Logs in to a machine.
pub type LoginCheck<'a> =
    dyn Fn(Machine) -> BoxFuture<'a, Result<(), LoginError>> + Send + Sync + 'a;

#[derive(Default)]
pub struct ConformanceOptions<'a> {
    pub authorized_keys: Vec<String>,
    /// Creates are interrupted at random points of this time; default: the time that the first one took.
    pub create_time: Option<Duration>,
    /// Default: no login is tried.
    pub log_in: Option<Box<LoginCheck<'a>>>,
}

/// Number of machines that [`run`] creates and destroys if the driver works. `logs_in`: whether it has
/// [`ConformanceOptions::log_in`].
pub fn machine_count(logs_in: bool) -> u32 {
    let checks = PROMISES.iter().map(|(_, check)| check);
    checks.filter(|check| logs_in || **check != Check::LogIn).map(|check| check.machines()).sum()
}

/// Checks every requirement of [`Driver`]. It creates and destroys [`machine_count`] machines. Returns the
/// results in order; after a violation it cleans up and continues.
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
            return vec![CheckResult { promise, took: Duration::ZERO, fault: Some(fault) }];
        }
    };
    for (promise, check) in PROMISES {
        if check == Check::LogIn && suite.options.log_in.is_none() {
            continue;
        }
        let start = Instant::now();
        let fault = suite.check(check).await.err();
        let result = CheckResult { promise, took: start.elapsed(), fault };
        on_result(&result);
        let is_broken = result.fault.is_some();
        results.push(result);
        if is_broken {
            suite.clear_up().await;
            if check == Check::Available {
                break;
            }
        }
    }
    results
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    Available,
    Nothing,
    LogIn,
    OneMachine,
    Clusters,
    Exactly,
    Interrupted,
    NothingLeft,
}

impl Check {
    fn machines(self) -> u32 {
        match self {
            Self::Available | Self::Nothing | Self::NothingLeft => 0,
            Self::LogIn | Self::Exactly => 1,
            Self::OneMachine => 2,
            Self::Clusters => 3,
            Self::Interrupted => CRASHES,
        }
    }
}

/// All requirements, in the order of the checks.
const PROMISES: [(&str, Check); 8] = [
    ("reports whether it can create machines", Check::Available),
    ("finds no machine for an unknown request", Check::Nothing),
    ("accepts the given SSH keys", Check::LogIn),
    ("creates only one machine for each request, however often it is called", Check::OneMachine),
    ("separates the machines of different clusters", Check::Clusters),
    ("destroys the right machine and no other", Check::Exactly),
    ("continues an interrupted create", Check::Interrupted),
    ("leaves nothing behind", Check::NothingLeft),
];

struct Suite<'a> {
    compute: &'a dyn Driver,
    options: ConformanceOptions<'a>,
    ours: ClusterId,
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
            Check::Nothing => self.nothing_is_there(self.ours).await,
            Check::LogIn => self.accepts_the_keys().await,
            Check::OneMachine => self.one_request_creates_one_machine().await,
            Check::Clusters => self.separates_clusters().await,
            Check::Exactly => self.destroys_only_the_given_machine().await,
            Check::Interrupted => self.continues_an_interrupted_create().await,
            Check::NothingLeft => {
                self.nothing_is_there(self.ours).await?;
                self.nothing_is_there(self.theirs).await
            }
        }
    }

    /// Destroys machines that a failed check left. It can only find those that the driver lists.
    async fn clear_up(&self) {
        for cluster in [self.ours, self.theirs] {
            for machine in self.compute.list(cluster).await.unwrap_or_default() {
                let _ = self.compute.destroy(&machine).await;
            }
        }
    }

    /// A machine request with a new id, so that several runs can use one engine.
    fn request(&self, name: &str, cluster: ClusterId) -> Verdict<MachineSpec> {
        let name: Name = name
            .parse()
            .map_err(|error| ConformanceViolation::Suite(format!("{name}: {error}")))?;
        let labels: Labels = [("zone".to_owned(), "home".to_owned())].into();
        let request_id = RequestId::from_bytes(random()?);
        let authorized_keys = self.options.authorized_keys.clone();
        let needs = Needs::new();
        Ok(MachineSpec { request_id, cluster, name, labels, authorized_keys, ends_at: None, needs })
    }

    async fn nothing_is_there(&self, cluster: ClusterId) -> Verdict {
        same(
            "the list of a cluster without machines",
            &self.compute.list(cluster).await?[..],
            &[],
        )?;
        let unknown = self.request("web-1", cluster)?.request_id;
        same("the machine of an unknown request", &self.compute.find(unknown).await?, &None)
    }

    async fn accepts_the_keys(&self) -> Verdict {
        let Some(log_in) = &self.options.log_in else { return Ok(()) };
        let machine = self.compute.create(&self.request("web-1", self.ours)?).await?;
        let result = log_in(machine.clone()).await;
        self.compute.destroy(&machine).await?;
        result.map_err(ConformanceViolation::Login)
    }

    async fn one_request_creates_one_machine(&mut self) -> Verdict {
        let (compute, cluster) = (self.compute, self.ours);
        let spec = self.request("web-1", cluster)?;
        let start = Instant::now();
        let (first, second) = tokio::join!(compute.create(&spec), compute.create(&spec));
        let (first, second) = (first?, second?);
        self.options.create_time.get_or_insert(start.elapsed());
        carries(&first, &spec)?;
        same("the machine of a second create at the same time", &second, &first)?;
        same("the machine of a later create", &compute.create(&spec).await?, &first)?;
        same(
            "the machine of the request",
            &compute.find(spec.request_id).await?,
            &Some(first.clone()),
        )?;
        let listed = compute.list(cluster).await?;
        same("the cluster's list", listed.as_slice(), slice::from_ref(&first))?;
        compute.destroy(&first).await?;
        compute.destroy(&first).await?;
        same(
            "the machine of the request, after it was destroyed",
            &compute.find(spec.request_id).await?,
            &None,
        )?;
        let again = compute.create(&spec).await?;
        carries(&again, &spec)?;
        Ok(compute.destroy(&again).await?)
    }

    async fn separates_clusters(&self) -> Verdict {
        let compute = self.compute;
        let one = self.request("web-1", self.ours)?;
        let two = self.request("web-2", self.ours)?;
        let other = self.request("web-1", self.theirs)?;
        let (one, two, other) =
            tokio::join!(compute.create(&one), compute.create(&two), compute.create(&other));
        let machines = [one?, two?, other?];
        let (ours, theirs) = machines.split_at(2);
        same("our cluster's list", compute.list(self.ours).await?.as_slice(), ours)?;
        same("the other cluster's list", compute.list(self.theirs).await?.as_slice(), theirs)?;
        for machine in &machines {
            let found = compute.find(machine.request_id).await?;
            same("the machine of a request", &found, &Some(machine.clone()))?;
            compute.destroy(machine).await?;
        }
        Ok(())
    }

    /// A mixed-up or forged record must not destroy another machine.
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
            same(what, &found, &Some(machine.clone()))?;
        }
        Ok(compute.destroy(&machine).await?)
    }

    /// The machine of an interrupted create may still appear later. Only another create makes sure that there
    /// is exactly one.
    async fn continues_an_interrupted_create(&self) -> Verdict {
        let (compute, cluster) = (self.compute, self.ours);
        let create_time = self.options.create_time.unwrap_or(Duration::from_secs(1));
        for _ in 0..CRASHES {
            let spec = self.request("web-1", cluster)?;
            let point = create_time.mul_f64(f64::from(random::<1>()?[0]) / 255.0);
            let _interrupted = tokio::time::timeout(point, compute.create(&spec)).await;
            if let Some(found) = compute.find(spec.request_id).await? {
                carries(&found, &spec)?;
            }
            let machine = compute.create(&spec).await?;
            carries(&machine, &spec)?;
            let listed = compute.list(cluster).await?;
            same(
                "the list after an interrupted create",
                listed.as_slice(),
                slice::from_ref(&machine),
            )?;
            compute.destroy(&machine).await?;
            same("the list after it was destroyed", &compute.list(cluster).await?[..], &[])?;
            same(
                "the machine after it was destroyed",
                &compute.find(spec.request_id).await?,
                &None,
            )?;
        }
        Ok(())
    }
}

fn carries(machine: &Machine, spec: &MachineSpec) -> Verdict {
    same("the machine's request", &machine.request_id, &spec.request_id)?;
    same("the machine's cluster", &machine.cluster, &spec.cluster)?;
    same("the machine's name", &machine.name, &spec.name)
}

fn same<T: PartialEq + Debug + ?Sized>(what: &'static str, found: &T, expected: &T) -> Verdict {
    if found == expected {
        return Ok(());
    }
    let (found, expected) = (format!("{found:?}"), format!("{expected:?}"));
    Err(ConformanceViolation::Differs { what, expected, found })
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
