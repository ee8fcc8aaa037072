//! A fake host for tests: it records all calls and returns prepared answers.

use std::collections::VecDeque;
use std::sync::Mutex;

use async_trait::async_trait;
use raptor_sys::sync::lock;

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{
    BoxedStream, Command, CommandOutput, FileContent, Host, Script, Upload, Uploaded,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostCall {
    Run(Command),
    Script { name: String, text: String, sudo: bool },
    Upload { source: FileContent, destination: String, mode: u32 },
    Bridge(Vec<String>),
}

#[derive(Debug)]
pub enum HostAnswer {
    Output(CommandOutput),
    Uploaded(Uploaded),
    Fails(SshCause),
}

#[derive(Debug)]
pub struct MockHost {
    name: String,
    calls: Mutex<Vec<HostCall>>,
    answers: Mutex<VecDeque<HostAnswer>>,
}

impl MockHost {
    /// A host that returns `answers` in order, one for each call.
    pub fn new(name: impl Into<String>, answers: impl IntoIterator<Item = HostAnswer>) -> Self {
        Self {
            name: name.into(),
            calls: Mutex::new(Vec::new()),
            answers: Mutex::new(answers.into_iter().collect()),
        }
    }

    pub fn calls(&self) -> Vec<HostCall> {
        lock(&self.calls).clone()
    }

    fn answer(&self, call: HostCall, step: &str) -> Result<HostAnswer, HostError> {
        lock(&self.calls).push(call);
        let failed = |cause| Err(HostError::new(&self.name, step, cause));
        match lock(&self.answers).pop_front() {
            Some(HostAnswer::Fails(cause)) => failed(cause),
            Some(answer) => Ok(answer),
            None => failed(SshCause::Other { detail: "no answer is left".to_owned() }),
        }
    }

    fn output(&self, call: HostCall, step: &str) -> Result<CommandOutput, HostError> {
        match self.answer(call, step)? {
            HostAnswer::Output(output) => Ok(output),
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

    async fn upload(&self, upload: Upload) -> Result<Uploaded, HostError> {
        if let Some(permission) = &upload.permission {
            permission.notified().await;
        }
        let call = HostCall::Upload {
            source: upload.source,
            destination: upload.destination,
            mode: upload.mode,
        };
        match self.answer(call, "copying")? {
            HostAnswer::Uploaded(uploaded) => Ok(uploaded),
            _ => Err(self.mismatch("copying")),
        }
    }

    async fn bridge(&self, argv: Vec<String>, _sudo: bool) -> Result<BoxedStream, HostError> {
        self.answer(HostCall::Bridge(argv), "bridging")?;
        let (near, _far) = tokio::io::duplex(1024);
        Ok(Box::new(near) as BoxedStream)
    }
}
