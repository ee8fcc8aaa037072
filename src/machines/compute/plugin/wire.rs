//! Encodes requests to plug-ins, and parses and validates their responses
//! (`docs/guides/drivers.md`). This module does no I/O.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::str::FromStr;
use std::time::Duration;

use raptor_model::{Machine, MachineAccess, SshDestination};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use crate::compute::host_key_parser;

/// The version of the plug-in protocol that raptor speaks.
pub(super) const VERSION: u32 = 1;

/// The maximum number of progress messages in one call.
const PROGRESS_MAX: usize = 10_000;

/// The maximum length of a machine id, in bytes. The id of a container has 64 characters.
const ID_LENGTH_MAX: usize = 512;

/// An operation that raptor requests from a plug-in. The protocol calls it a verb.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// Returns the plug-in's name, its protocol versions and its optional verbs.
    Describe,
    /// Checks whether the plug-in can create machines with the given settings.
    Validate,
    /// Lists the provider's regions, sizes and images.
    Catalog,
    /// Registers a public SSH key with the provider.
    EnsureKey,
    /// Creates the machine for a request, unless it exists already.
    Create,
    /// Looks up the machine that was created for a request.
    Get,
    /// Lists the machines of a cluster.
    List,
    /// Destroys a machine.
    Delete,
}

impl Method {
    /// Returns the name of the verb, which is both the plug-in's only argument and `verb` in the
    /// request.
    pub fn name(self) -> &'static str {
        match self {
            Self::Describe => "describe",
            Self::Validate => "validate",
            Self::Catalog => "catalog",
            Self::EnsureKey => "ensure_key",
            Self::Create => "create",
            Self::Get => "get",
            Self::List => "list",
            Self::Delete => "delete",
        }
    }
}

#[derive(Serialize)]
struct Request<'a> {
    version: u32,
    verb: Method,
    parameters: &'a Value,
    settings: &'a Map<String, Value>,
    secrets: BTreeMap<&'a str, &'a str>,
    deadline_ms: u64,
}

/// The content of a request to a plug-in, except for the verb and the protocol version.
pub(super) struct CallInput<'a> {
    pub(super) parameters: &'a Value,
    pub(super) settings: &'a Map<String, Value>,
    pub(super) secrets: BTreeMap<&'a str, &'a str>,
    /// The time that the plug-in has left to respond.
    pub(super) deadline: Duration,
}

/// Encodes a request as one line of JSON. The buffer is zeroed when dropped, because it contains
/// secrets.
pub(super) fn encode_request(
    verb: Method,
    input: CallInput<'_>,
) -> serde_json::Result<Zeroizing<Vec<u8>>> {
    let CallInput { parameters, settings, secrets, deadline } = input;
    let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
    let request = Request { version: VERSION, verb, parameters, settings, secrets, deadline_ms };
    // Large enough for most requests. A buffer that grows would leave a copy of the secrets in
    // memory.
    let mut line = Zeroizing::new(Vec::with_capacity(64 * 1024));
    serde_json::to_writer(&mut *line, &request)?;
    line.push(b'\n');
    Ok(line)
}

/// The category of an error that a plug-in reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PluginErrorCode {
    /// A credential is missing, or the provider does not accept it.
    Auth,
    Quota,
    NotFound,
    Conflict,
    RateLimited,
    /// The plug-in's settings or the request are invalid.
    Invalid,
    /// The provider is unreachable, is failing, or has no capacity.
    Unavailable,
    Timeout,
    Unsupported,
    UnsupportedVersion,
    /// The code is missing, or unknown to this version of raptor.
    #[default]
    #[serde(other)]
    Other,
}

/// An error response from a plug-in.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PluginRefusal {
    #[serde(default)]
    pub code: PluginErrorCode,
    pub message: String,
    #[serde(default)]
    pub retryable: bool,
    #[serde(default)]
    pub retry_after_ms: Option<u64>,
}

/// A violation of the plug-in protocol by a plug-in.
#[derive(Debug, thiserror::Error)]
pub enum ProtocolError {
    /// Reading the plug-in's output or waiting for its exit has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it printed more than {limit} bytes")]
    TooMuchOutput { limit: usize },
    #[error("it reported more than {PROGRESS_MAX} steps")]
    TooMuchProgress,
    #[error("a line of its output is not a JSON object: {0}")]
    NotAnObject(serde_json::Error),
    #[error("a line has no progress, result or error")]
    UnknownLine,
    #[error("it printed more output after its response")]
    OutputAfterResponse,
    #[error("its error has an invalid format: {0}")]
    MalformedError(serde_json::Error),
    #[error(transparent)]
    MalformedResult(serde_json::Error),
    #[error("it supports the protocol versions {supported:?}, and this raptor needs {VERSION}")]
    UnsupportedVersion { supported: Vec<u32> },
    #[error("the machine id {id:?} is empty, too long, or contains control characters")]
    InvalidId { id: String },
    #[error("invalid machine {field} {value:?}: {cause}")]
    InvalidField { field: &'static str, value: String, cause: Box<dyn Error + Send + Sync> },
    #[error("{destination:?} is not a valid SSH destination")]
    InvalidDestination { destination: String },
    #[error("a host key does not have the form `TYPE BASE64`, or there are too many")]
    InvalidHostKeys,
    #[error("it returned a machine that was not requested")]
    CreatedOtherMachine,
    #[error("it returned the machine of another request")]
    FoundOtherMachine,
    #[error("it listed another cluster's machine")]
    ListedOtherCluster,
}

/// Parses the standard output of one call, which is any number of progress lines and then one
/// response.
#[derive(Debug, Default)]
pub(super) struct PluginReplyReader {
    response: Option<Result<Value, PluginRefusal>>,
    /// The number of progress lines so far.
    progress: usize,
}

impl PluginReplyReader {
    /// Parses one line of output. Returns its text if it is a progress message, and otherwise
    /// `None`.
    pub(super) fn parse_line(&mut self, line: &[u8]) -> Result<Option<String>, ProtocolError> {
        let line = line.trim_ascii();
        if line.is_empty() {
            return Ok(None);
        }
        let mut message: Map<String, Value> =
            serde_json::from_slice(line).map_err(ProtocolError::NotAnObject)?;
        if self.response.is_some() {
            return Err(ProtocolError::OutputAfterResponse);
        }
        if let Some(progress) = message.remove("progress") {
            self.progress += 1;
            if self.progress > PROGRESS_MAX {
                return Err(ProtocolError::TooMuchProgress);
            }
            return Ok(Some(progress.as_str().unwrap_or_default().to_owned()));
        }
        self.response = match (message.remove("result"), message.remove("error")) {
            (Some(result), None) => Some(Ok(result)),
            (None, Some(error)) => {
                let rejection = serde_json::from_value(error);
                Some(Err(rejection.map_err(ProtocolError::MalformedError)?))
            }
            _ => return Err(ProtocolError::UnknownLine),
        };
        Ok(None)
    }

    /// Returns the plug-in's result or error, or `None` if its output contained neither.
    pub(super) fn finish(self) -> Option<Result<Value, PluginRefusal>> {
        self.response
    }
}

/// A plug-in's response to the `describe` call.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct PluginDescription {
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub version: String,
    #[serde(default)]
    pub description: String,
    /// The protocol versions that the plug-in supports.
    #[serde(default)]
    pub protocols: Vec<u32>,
    /// The names of the optional verbs that the plug-in supports.
    #[serde(default)]
    pub verbs: Vec<String>,
    /// Identifies the account whose machines the plug-in sees. See
    /// [`crate::compute::Driver::scope`].
    #[serde(default)]
    pub scope: Option<String>,
}

impl PluginDescription {
    /// Returns whether the plug-in supports the optional `verb`.
    pub fn supports(&self, verb: Method) -> bool {
        self.verbs.iter().any(|known| known == verb.name())
    }
}

/// A machine as a plug-in reports it, before validation.
#[derive(Debug, Deserialize)]
pub(super) struct PluginMachine {
    id: String,
    request_id: String,
    cluster: String,
    name: String,
    #[serde(default = "default_running")]
    running: bool,
    #[serde(default)]
    ssh: Option<PluginSshAccess>,
}

#[derive(Debug, Deserialize)]
struct PluginSshAccess {
    host: String,
    #[serde(default = "default_port")]
    port: u16,
    #[serde(default = "default_user")]
    user: String,
    #[serde(default)]
    host_keys: Vec<String>,
}

fn default_running() -> bool {
    true
}

fn default_port() -> u16 {
    22
}

fn default_user() -> String {
    "root".to_owned()
}

impl PluginMachine {
    /// Validates the plug-in's data and converts it to a [`Machine`]. The checks matter because
    /// these values later appear on command lines and in files.
    pub(super) fn try_into_machine(self) -> Result<Machine, ProtocolError> {
        if self.id.is_empty()
            || self.id.len() > ID_LENGTH_MAX
            || self.id.chars().any(char::is_control)
        {
            return Err(ProtocolError::InvalidId { id: excerpt(&self.id) });
        }

        let request_id = parse_field("request_id", &self.request_id)?;
        let cluster = parse_field("cluster", &self.cluster)?;
        let name = parse_field("name", &self.name)?;
        let access = self.ssh.map(PluginSshAccess::access).transpose()?;
        Ok(Machine { id: self.id, request_id, cluster, name, running: self.running, access })
    }
}

fn parse_field<T>(field: &'static str, value: &str) -> Result<T, ProtocolError>
where
    T: FromStr<Err: Error + Send + Sync + 'static>,
{
    value.parse().map_err(|cause: T::Err| ProtocolError::InvalidField {
        field,
        value: excerpt(value),
        cause: cause.into(),
    })
}

/// Shortens a plug-in's text for an error message.
fn excerpt(text: &str) -> String {
    text.chars().take(80).collect()
}

impl PluginSshAccess {
    fn access(self) -> Result<MachineAccess, ProtocolError> {
        let Self { host, port, user, host_keys } = self;
        let destination = SshDestination { user: Some(user), host, port: Some(port) };
        // Parse it like a command-line argument, which rejects spaces and anything that looks like
        // an option.
        let read: Result<SshDestination, _> = destination.to_string().parse();
        if read.as_ref() != Ok(&destination) || port == 0 {
            return Err(ProtocolError::InvalidDestination { destination: destination.to_string() });
        }
        let keys = host_key_parser::parse(&host_keys.join("\n"));
        if keys.len() != host_keys.len() {
            return Err(ProtocolError::InvalidHostKeys);
        }
        Ok(MachineAccess::Ssh { destination, via: None, identity_file: None, host_keys: keys })
    }
}

#[cfg(test)]
mod tests;
