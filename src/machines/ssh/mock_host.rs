//! A fake host for tests: it records all calls and returns prepared answers.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

use futures_util::future::BoxFuture;
use raptor_sys::sync::lock;

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{
    BoxedStream, Command, CommandOutput, FileContent, Host, Script, Upload, Uploaded,
};

/// A recorded call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostCall {
    /// A program.
    Run(Command),
    Script {
        name: String,
        text: String,
        /// Whether it runs as root.
        sudo: bool,
    },
    /// A file.
    Upload {
        /// Its bytes.
        source: FileContent,
        /// Its path on the host.
        destination: String,
        mode: u32,
    },
    /// A stream.
    Bridge(Vec<String>),
}

/// A prepared answer.
#[derive(Debug)]
pub enum HostAnswer {
    /// For a program or a script.
    Output(CommandOutput),
    /// For a file.
    Uploaded(Uploaded),
    /// For anything: the call fails.
    Fails(SshCause),
}

/// The fake host.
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

    /// All calls so far.
    pub fn calls(&self) -> Vec<HostCall> {
        locked(&self.calls).clone()
    }

    fn answer(&self, call: HostCall, step: &str) -> Result<HostAnswer, HostError> {
        locked(&self.calls).push(call);
        let failed = |cause| Err(HostError::new(&self.name, step, cause));
        match locked(&self.answers).pop_front() {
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

fn locked<Inner>(mutex: &Mutex<Inner>) -> MutexGuard<'_, Inner> {
    lock(&mutex)
}

impl Host for MockHost {
    fn name(&self) -> &str {
        &self.name
    }

    fn run(&self, command: Command) -> BoxFuture<'_, Result<CommandOutput, HostError>> {
        Box::pin(async move { self.output(HostCall::Run(command), "running") })
    }

    fn script(&self, script: Script) -> BoxFuture<'_, Result<CommandOutput, HostError>> {
        Box::pin(async move {
            let call = HostCall::Script {
                name: script.name.clone(),
                text: script.text,
                sudo: script.sudo,
            };
            let output = self.output(call, &script.name)?;
            if let Some(observer) = &script.observer {
                String::from_utf8_lossy(&output.stdout).lines().for_each(|line| observer(line));
            }
            Ok(output)
        })
    }

    fn upload(&self, upload: Upload) -> BoxFuture<'_, Result<Uploaded, HostError>> {
        Box::pin(async move {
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
        })
    }

    fn bridge(
        &self,
        argv: Vec<String>,
        _sudo: bool,
    ) -> BoxFuture<'_, Result<BoxedStream, HostError>> {
        Box::pin(async move {
            self.answer(HostCall::Bridge(argv), "bridging")?;
            let (near, _far) = tokio::io::duplex(1024);
            Ok(Box::new(near) as BoxedStream)
        })
    }
}
