//! The filter through which every API response of a worker passes (`docs/internals/security.md`).
//!
//! A request is sent to a worker only if [`rule_for`] lists it, or if it opens a terminal or a
//! port. The response is parsed, bound to the worker and to the request, and encoded again. So no
//! caller sees a worker speak for another member. `docs/internals/security.md` lists the other
//! paths on which data from a worker arrives.

use std::sync::Arc;

use data_encoding::BASE64;
use futures_util::stream::try_unfold;
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use raptor_api::bans::{CheckBans, CompareBans, PushBans};
use raptor_api::metrics::MetricSample;
use raptor_api::one_off::{RunProgress, StartRun};
use raptor_api::request::{
    CommandEvent, CreateVolume, GetLastLines, GetMemberReport, GetMetrics, GetOwnCommand,
    GetOwnLogs, GetOwnMesh, ListOwnVolumes, OpenOwnPort, OpenOwnTerminal, PerformActions,
    RemoveOwnVolume, RunCommand, SurveyMember,
};
use raptor_api::snapshots::{
    GetEngineId, RejectData, SuspendFailover, TakeSnapshot, VolumeRestoreResult,
};
use raptor_api::transport::{Body, RawRequest, RawResponse};
use raptor_api::usage::{GetOwnUsage, GetOwnUsageHistory};
use raptor_api::{
    AgentError, ClientError, FindImages, JsonLines, LogRecord, LogsRequest, MeshView, MetricFamily,
    PrefetchImage, Request, VolumeReport,
};
use raptor_model::manifest::{is_normal_relative_path, path_in_app_directory};
use raptor_model::root_cause::innermost_message;
use raptor_model::snapshot::{is_plain_name, is_valid_name, is_valid_volume};
use raptor_model::{DataKey, TaskId};
use raptor_planner::services::member_report::MemberReport;
use raptor_planner::services::restore::RestoreSnapshots;
use raptor_planner::services::survey::{Inventory, Survey};
use raptor_planner::workers::{Worker, mark_worker_advice, mark_worker_text};
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

/// The longest duration in a response, 100 years. Callers add durations, which panics on overflow.
const DURATION_SECONDS_MAX: u64 = 100 * 365 * 24 * 3600;

/// The highest task serial that a worker may report. The task's successors on other members need
/// higher serials.
const SERIAL_MAX: u64 = u64::MAX / 2;

/// The maximum size of a command's output in one event, in bytes.
const OUTPUT_SIZE_MAX: usize = 64 * 1024;

/// Checks one JSON value of a response. Returns `None` to drop a line of a stream.
type Rule = Box<dyn Fn(&Worker, Value) -> serde_json::Result<Option<Value>> + Send + Sync>;

/// Checks the response of one worker to one request.
pub(crate) struct ResponseFilter {
    worker: Arc<Worker>,
    path: String,
    expected: ExpectedResponse,
}

/// The form of a successful response.
enum ExpectedResponse {
    Json(Rule),
    /// The bytes of a terminal or a port, which are passed on unchanged, as `ssh` does.
    Upgrade,
}

impl ResponseFilter {
    /// Returns the filter for the response to `request`.
    ///
    /// # Errors
    ///
    /// Fails if workers do not get such requests. This includes every request to a standby or a
    /// grantor.
    pub(crate) fn new(worker: Arc<Worker>, request: &RawRequest) -> Result<Self, AgentError> {
        let path = request.path().to_owned();
        let expected = if request.is::<OpenOwnTerminal>() || request.is::<OpenOwnPort>() {
            Some(ExpectedResponse::Upgrade)
        } else {
            rule_for(request).map(ExpectedResponse::Json)
        };

        let Some(expected) = expected else {
            let name = &worker.member.name;
            let why = format!("{name} is a worker, and only full members are asked for {path}");
            return Err(AgentError::Forbidden(why));
        };
        Ok(Self { worker, path, expected })
    }

    /// Returns the response with a checked body. A stream has one JSON value per line.
    ///
    /// # Errors
    ///
    /// Fails if the body is incomplete or cannot be parsed. A stream fails at its first such line.
    pub(crate) async fn apply(
        self,
        response: RawResponse,
        is_stream: bool,
    ) -> Result<RawResponse, ClientError> {
        let is_success = match self.expected {
            ExpectedResponse::Json(_) => response.status().is_success(),
            ExpectedResponse::Upgrade if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                return Ok(response);
            }
            // The client reads any other response to an upgrade as an error, even if its status
            // is 200.
            ExpectedResponse::Upgrade => false,
        };

        let response = response.map(mark_errors);
        if is_success && is_stream {
            return Ok(RawResponse::new(self.check_lines(response.into_body())));
        }

        let (head, body) = response.into_parts();
        let body = body.collect().await;
        let bytes = body.map_err(|error| ClientError::disconnected(&self.path, &error))?.to_bytes();
        let parsed = serde_json::from_slice::<Value>(&bytes);

        let checked = if is_success {
            let value = parsed.map_err(|_| self.malformed())?;
            self.check(value)?.ok_or_else(|| self.malformed())?
        } else {
            // The client describes an error without a valid body by its status.
            let mut error = parsed.unwrap_or(Value::Null);
            sanitize(&mut error);
            error
        };
        Ok(RawResponse::from_parts(head, checked.to_string().into()))
    }

    fn check_lines(self, body: Body) -> Body {
        let lines = JsonLines::<Value>::new(body, "a request to a worker");
        Body::wrap_stream(try_unfold((self, lines), |(filter, mut lines)| async move {
            while let Some(line) = lines.next().await? {
                if let Some(checked) = filter.check(line)? {
                    return Ok(Some((format!("{checked}\n"), (filter, lines))));
                }
            }
            Ok::<_, ClientError>(None)
        }))
    }

    fn check(&self, value: Value) -> Result<Option<Value>, ClientError> {
        let ExpectedResponse::Json(rule) = &self.expected else { return Err(self.malformed()) };
        rule(&self.worker, value).map_err(|_| self.malformed())
    }

    /// Returns the error for an unparsable response. It omits the parser's error, which quotes the
    /// worker's text.
    fn malformed(&self) -> ClientError {
        let why = format!("the worker {} sent a malformed response", self.worker.member.name);
        ClientError::Malformed { request: self.path.clone(), why }
    }
}

/// Marks the text of each read error of `body` as untrusted, because it may quote the reason with
/// which the worker has closed the connection.
fn mark_errors(body: Body) -> Body {
    Body::wrap(
        body.map_err(|error| std::io::Error::other(mark_worker_text(&innermost_message(&error)))),
    )
}

/// Lists every request with a JSON response that a worker gets, with the rule for its response.
fn rule_for(request: &RawRequest) -> Option<Rule> {
    if request.is::<StartRun>() {
        return Some(Box::new(|_, line| check_run_progress(&line)));
    }
    if request.is::<RunCommand>() {
        return Some(Box::new(|_, line| check_program_event(&line)));
    }
    if let Some(GetOwnLogs(asked)) = request.parse() {
        return Some(Box::new(move |worker, line| check_log_line(worker, &asked, line)));
    }

    // These responses are compared with their requests.
    if let Some(asked) = request.parse::<RestoreSnapshots>() {
        return bound::<RestoreSnapshots>(request, move |worker, restored| {
            bind_restored(worker, &asked, restored);
        });
    }
    if let Some(SurveyMember(asked)) = request.parse() {
        return bound::<SurveyMember>(request, move |worker, inventory| {
            bind_inventory(worker, &asked, inventory);
        });
    }
    if let Some(FindImages { images }) = request.parse() {
        return bound::<FindImages>(request, move |_, found| {
            found.retain(|report| images.contains(&report.image));
        });
    }

    let rules = [
        bound::<GetMemberReport>(request, bind_report),
        bound::<PerformActions>(request, bind_report),
        bound::<ListOwnVolumes>(request, bind_volumes),
        bound::<GetOwnMesh>(request, bind_mesh_view),
        bound::<GetMetrics>(request, bind_metrics),
        bound::<GetOwnUsage>(request, |worker, usage| {
            usage.tasks.retain(|task| worker.grant.runs(task.id.app(), task.id.service()));
        }),
        bound::<GetOwnUsageHistory>(request, |worker, history| {
            history.services.retain(|series| worker.grant.runs(&series.app, &series.service));
        }),
        bound::<TakeSnapshot>(request, |worker, receipt| {
            receipt.holders.retain(|holder| *holder != worker.member.id);
        }),
        // A worker has no veto. It still protects its own addresses and logins from the ban.
        bound::<CheckBans>(request, |_, check| check.refused.clear()),
        // The command runs on the worker itself, and the lines are shown as the output of its task.
        verbatim::<GetOwnCommand, Vec<String>>(request),
        verbatim::<GetLastLines, Vec<String>>(request),
        verbatim::<CompareBans, Option<Vec<u64>>>(request),
        // The id is only compared, and a match can only stop the removal of the worker itself.
        verbatim::<GetEngineId, Option<String>>(request),
        verbatim::<RejectData, ()>(request),
        verbatim::<SuspendFailover, ()>(request),
        verbatim::<PushBans, ()>(request),
        verbatim::<CreateVolume, ()>(request),
        verbatim::<RemoveOwnVolume, ()>(request),
        verbatim::<PrefetchImage, ()>(request),
    ];
    rules.into_iter().flatten().next()
}

/// If `request` is an `R`, returns the rule for a response that contains no names and no messages.
/// The caller spells out the response's type, so that a change of that type does not compile
/// without a review.
fn verbatim<R: Request<Response = T>, T: DeserializeOwned + 'static>(
    request: &RawRequest,
) -> Option<Rule> {
    if !request.is::<R>() {
        return None;
    }
    Some(Box::new(|_, value| parse::<T>(&value).map(|_| Some(value))))
}

/// Returns the filter rule for `request` if it is an `R`, and `None` otherwise. The rule sanitizes
/// the response, and then calls `bind` to remove what the worker may not claim.
fn bound<R: Request<Response: Serialize + DeserializeOwned>>(
    request: &RawRequest,
    bind: impl Fn(&Worker, &mut R::Response) + Send + Sync + 'static,
) -> Option<Rule> {
    if !request.is::<R>() {
        return None;
    }

    Some(Box::new(move |worker, value| {
        // serde also reads a struct from an array. Encoding it again gives the form that `sanitize`
        // knows.
        let mut value = serde_json::to_value(parse::<R::Response>(&value)?)?;
        sanitize(&mut value);

        let mut response: R::Response = parse(&value)?;
        bind(worker, &mut response);
        serde_json::to_value(response).map(Some)
    }))
}

/// Deserializes `value` as a `T`. It goes through bytes, as the API's callers do, so that each
/// type's parser is compiled only once.
fn parse<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_slice(value.to_string().as_bytes())
}

/// Makes a worker's JSON response safe to use. Each string is shortened to one line, each remedy is
/// marked as a worker's advice, and each duration is capped. Working on JSON also covers future
/// fields.
fn sanitize(value: &mut Value) {
    match value {
        Value::String(text) => *text = mark_worker_text(text),
        Value::Array(items) => items.iter_mut().for_each(sanitize),
        Value::Object(fields) => {
            fields.retain(|key, _| mark_worker_text(key) == *key);
            for (key, field) in fields.iter_mut() {
                match field {
                    // A remedy is shown apart from its cause, in the place of raptor's own advice.
                    Value::String(advice) if key == "remedy" => {
                        *advice = mark_worker_advice(advice);
                    }
                    _ => sanitize(field),
                }
            }
            if let Some(seconds) = fields.get_mut("secs")
                && seconds.as_u64() > Some(DURATION_SECONDS_MAX)
            {
                *seconds = DURATION_SECONDS_MAX.into();
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn check_run_progress(line: &Value) -> serde_json::Result<Option<Value>> {
    let mut progress: RunProgress = parse(line)?;
    progress.stage = mark_worker_text(&progress.stage);
    progress.error = progress.error.as_deref().map(mark_worker_text);
    serde_json::to_value(progress).map(Some)
}

fn check_program_event(line: &Value) -> serde_json::Result<Option<Value>> {
    let mut event: CommandEvent = parse(line)?;
    match &mut event {
        CommandEvent::Started | CommandEvent::Exited { .. } => {}
        // The caller merges this output with that of other members, so invalid data must not reach
        // it.
        CommandEvent::Output { data, .. } => {
            let output = BASE64.decode(data.as_bytes()).map_err(serde_json::Error::custom)?;
            if output.len() > OUTPUT_SIZE_MAX {
                return Err(serde_json::Error::custom("too much output in one event"));
            }
            // The decoder accepts padding in the middle, which other readers may reject.
            *data = BASE64.encode(&output);
        }
        CommandEvent::Failed { reason } => *reason = mark_worker_text(reason),
        CommandEvent::Unknown => return Ok(None),
    }
    serde_json::to_value(event).map(Some)
}

fn check_log_line(
    worker: &Worker,
    asked: &LogsRequest,
    line: Value,
) -> serde_json::Result<Option<Value>> {
    let Some(LogRecord { task, .. }) = parse(&line)? else { return Ok(Some(line)) };

    let is_own = if asked.access {
        worker.grant.apps.contains(task.app())
    } else {
        worker.grant.runs(task.app(), task.service())
    };
    if is_own && task.app() == &asked.app { Ok(Some(line)) } else { Ok(None) }
}

/// Removes everything from a worker's report that the worker may not claim.
///
/// The coordinator also checks the tasks against the worker's slots, in
/// `scheduler/worker_reports.rs`.
fn bind_report(worker: &Worker, report: &mut MemberReport) {
    report.network.name = worker.member.name.to_string();
    report.network.worker = Some(worker.member.clone());
    report.network.is_local &= worker.is_local;
    if !is_plain_name(&report.architecture) {
        report.architecture.clear();
    }

    report.tasks.retain(|task| {
        task.report.id.serial() <= SERIAL_MAX && is_plain_name(&task.report.revision)
    });
    for task in &mut report.tasks {
        task.report.node = None;
    }

    let is_granted = |service: &str| {
        service.split_once('/').is_some_and(|(app, _)| worker.grant.apps.contains(app))
    };
    report.listeners.retain(|listener| is_granted(&listener.name));
    report.blocked_ports.retain(|port| is_granted(&port.service));
    report.fetches.retain(|fetch| worker.grant.runs(&fetch.order.app, &fetch.order.service));

    // A worker is never a standby or a grantor.
    report.copies.repositories.clear();
    report.copies.failover_errors.clear();
    report.copies.cold_standbys.clear();
    report.copies.bucket_tests.clear();
}

fn bind_volumes(worker: &Worker, volumes: &mut Vec<VolumeReport>) {
    // This name is not a `DataName`, because even an honest member lists directories such as
    // `lost+found`.
    volumes.retain(|volume| volume.name.is_empty() || is_valid_volume(&volume.name));
    for volume in volumes {
        volume.node = Some(worker.member.name.clone());
        volume.apps.retain(|app| worker.grant.apps.contains(app));
        // A volume of a shared engine is listed once, so this claim would hide another member's
        // volume.
        if !worker.is_local {
            volume.engine = None;
        }
    }
}

fn bind_restored(worker: &Worker, asked: &RestoreSnapshots, restored: &mut VolumeRestoreResult) {
    // The previous owner keeps no copy of a volume that both members share.
    restored
        .shared
        .retain(|name| worker.is_local && asked.volumes.iter().any(|volume| volume.name == *name));
}

fn bind_inventory(worker: &Worker, asked: &Survey, inventory: &mut Inventory) {
    // Members of one host count once, so this claim would hide another member's data.
    if !worker.is_local {
        inventory.computer = worker.member.id.to_string();
    }
    inventory.docker_architecture.take_if(|architecture| !is_valid_name(architecture));

    let is_project_path = |key: &str| {
        DataKey::from(key).is_project_path() && is_normal_relative_path(&path_in_app_directory(key))
    };
    inventory.found.retain(|key, _| asked.data.contains_key(key) || is_project_path(key));
    inventory.projects.retain(|project| is_valid_name(&project.name));
}

fn bind_mesh_view(worker: &Worker, view: &mut MeshView) {
    view.node = worker.member.name.clone();
    view.id = worker.member.id;
    view.address = worker.member.id.address();
}

/// Removes the metrics that a worker may not report.
///
/// Prometheus's text format cannot escape names, so an invalid name could add arbitrary lines to a
/// scrape.
fn bind_metrics(worker: &Worker, families: &mut Vec<MetricFamily>) {
    families.retain(|family| {
        let has_prefix = family.name.starts_with("raptor_") || family.name.starts_with("process_");
        has_prefix && is_metric_name(&family.name)
    });
    for family in families {
        family.samples.retain(|sample| may_report(worker, sample));
    }
}

/// Returns whether the labels of `sample` are valid, and name only apps and services that the
/// worker has.
fn may_report(worker: &Worker, sample: &MetricSample) -> bool {
    sample.labels.iter().all(|(key, value)| match key.as_str() {
        // Prometheus identifies the member by these labels.
        "instance" | "job" => false,
        "app" => worker.grant.apps.contains(value.as_str()),
        "task" => value.parse().is_ok_and(|id: TaskId| worker.grant.runs(id.app(), id.service())),
        // Routes name their service as `APP/SERVICE`. Tasks have a separate label for their app.
        "service" => value.split_once('/').is_none_or(|(app, _)| worker.grant.apps.contains(app)),
        _ => is_metric_name(key),
    })
}

fn is_metric_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests;
