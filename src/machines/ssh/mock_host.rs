//! A fake host for tests, which records all calls and returns prepared responses.

use std::collections::VecDeque;
use std::sync::Mutex;

use async_trait::async_trait;
use raptor_sys::sync::lock;

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{
    BoxedStream, Command, CommandOutput, FileContent, Host, Script, Upload, UploadOutcome,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HostCall {
    Run(Command),
    Script { name: String, text: String, sudo: bool },
    Upload { source: FileContent, destination: String, mode: u32 },
    Bridge(Vec<String>),
}

#[derive(Debug)]
pub(crate) enum HostResponse {
    Output(CommandOutput),
    Uploaded(UploadOutcome),
    Fails(SshCause),
}

#[derive(Debug)]
pub(crate) struct MockHost {
    name: String,
    calls: Mutex<Vec<HostCall>>,
    responses: Mutex<VecDeque<HostResponse>>,
}

impl MockHost {
    /// Creates a host that returns `responses` in order, one for each call.
    pub fn new(name: impl Into<String>, responses: impl IntoIterator<Item = HostResponse>) -> Self {
        Self {
            name: name.into(),
            calls: Mutex::new(Vec::new()),
            responses: Mutex::new(responses.into_iter().collect()),
        }
    }

    pub fn calls(&self) -> Vec<HostCall> {
        lock(&self.calls).clone()
    }

    fn response(&self, call: HostCall, step: &str) -> Result<HostResponse, HostError> {
        lock(&self.calls).push(call);
        let failed = |cause| Err(HostError::new(&self.name, step, cause));
        match lock(&self.responses).pop_front() {
            Some(HostResponse::Fails(cause)) => failed(cause),
            Some(response) => Ok(response),
            None => failed(SshCause::Other { detail: "no answer is left".to_owned() }),
        }
    }

    fn output(&self, call: HostCall, step: &str) -> Result<CommandOutput, HostError> {
        match self.response(call, step)? {
            HostResponse::Output(output) => Ok(output),
            _ => Err(self.mismatch(step)),
        }
    }

    fn mismatch(&self, step: &str) -> HostError {
        let detail = "the next answer is of another kind".to_owned();
        HostError::new(&self.name, step, SshCause::Other { detail })
    }
}

#[async_trait]
impl Host for MockHost {
    fn name(&self) -> &str {
        &self.name
    }

    async fn run(&self, command: Command) -> Result<CommandOutput, HostError> {
        self.output(HostCall::Run(command), "running")
    }

    async fn script(&self, script: Script) -> Result<CommandOutput, HostError> {
        let call =
            HostCall::Script { name: script.name.clone(), text: script.text, sudo: script.sudo };
        let output = self.output(call, &script.name)?;
        if let Some(observer) = &script.observer {
            String::from_utf8_lossy(&output.stdout).lines().for_each(|line| observer(line));
        }
        Ok(output)
    }

    async fn upload(&self, upload: Upload) -> Result<UploadOutcome, HostError> {
        if let Some(permission) = &upload.permission {
            permission.notified().await;
        }
        let call = HostCall::Upload {
            source: upload.source,
            destination: upload.destination,
            mode: upload.mode,
        };
        match self.response(call, "copying")? {
            HostResponse::Uploaded(uploaded) => Ok(uploaded),
            _ => Err(self.mismatch("copying")),
        }
    }

    async fn bridge(&self, argv: Vec<String>, _sudo: bool) -> Result<BoxedStream, HostError> {
        self.response(HostCall::Bridge(argv), "bridging")?;
        let (near, _far) = tokio::io::duplex(1024);
        Ok(Box::new(near) as BoxedStream)
    }
}
