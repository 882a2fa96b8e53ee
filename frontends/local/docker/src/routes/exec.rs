//! Runs further processes in a container.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use axum::response::{IntoResponse, Response};
use bollard_stubs::models::{ExecConfig, ExecInspectResponse, ExecStartConfig, ProcessConfig};
use nova_daemon::net::unix::UnixStream;
use nova_local::compat::Refusal;
use nova_proto::container::{Message, MessageReader, Process, WindowSize};
use tokio::io::ReadHalf;
use tokio::sync::mpsc;

use super::attach;
use crate::console::{self, DetachKeys, InputOptions};
use crate::error::{ApiError, Result};
use crate::http::{self, ClientOutput, ClientStream, OutputFormat, PendingStream, Request};
use crate::server::Server;
use crate::spec::{json, non_empty};
use crate::state::{Exec, ExecState, lock, random_id};
use crate::view;

/// An exec that is about to start.
struct Launch {
    exec: Arc<Exec>,
    /// The container's directory.
    dir: PathBuf,
    request: Message,
    format: OutputFormat,
    input: InputOptions,
    process: mpsc::Sender<Message>,
}

pub(super) fn create(server: Arc<Server>, mut request: Request) -> Result<Response> {
    let body = request.read_body()?;
    let config: ExecConfig = json::parse(&body)?;
    let container = server.container(&request.name)?;
    container.check_running()?;

    let size = console::window_size(config.console_size.as_deref()).unwrap_or_default();
    start_message(&config, size, false)?;

    let id = random_id()?;
    let state = Mutex::new(ExecState { size, ..ExecState::default() });
    server.execs.insert(Exec { id: id.clone(), container: container.record, config, request_len: body.len(), state });

    // The API types spell this key `ID`, which only Go clients accept.
    Ok(http::created(&serde_json::json!({"Id": id})))
}

/// Validates an exec, and returns the message that starts it.
fn start_message(config: &ExecConfig, size: WindowSize, has_stdin: bool) -> Result<Message> {
    let process = Process {
        args: config.cmd.clone().unwrap_or_default(),
        env: config.env.iter().flatten().filter(|entry| entry.contains('=')).cloned().collect(),
        workdir: non_empty(&config.working_dir),
        user: non_empty(&config.user),
        tty: config.tty == Some(true),
        stdin: has_stdin,
        host_term: None,
    };

    if config.privileged == Some(true) {
        return Err(ApiError::field("Privileged", Refusal::Privileged));
    }
    if process.args.is_empty() {
        return Err(ApiError::field("Cmd", "no command specified"));
    }
    if process.workdir.as_ref().is_some_and(|dir| !dir.starts_with('/')) {
        return Err(ApiError::field("WorkingDir", "use an absolute path"));
    }

    let message = Message::Exec(size, serde_json::to_vec(&process).map_err(ApiError::internal)?);
    if message.encode().is_err() {
        return Err(ApiError::invalid("the command and its variables exceed 256 KiB: use standard input"));
    }
    Ok(message)
}

pub(super) fn start(server: Arc<Server>, mut request: Request) -> Result<Response> {
    let options: ExecStartConfig = json::parse(&request.read_body()?)?;
    let exec = server.execs.get(&request.name)?;
    server.container(&exec.container.id)?.check_running()?;

    let config = &exec.config;
    let is_detached = options.detach == Some(true);
    let is_terminal = config.tty == Some(true);
    let detach_keys = DetachKeys::parse(config.detach_keys.as_deref())?;
    let input = InputOptions {
        is_attached: config.attach_stdin == Some(true) && !is_detached,
        closes_stdin: !is_terminal,
        detach_keys: is_terminal.then_some(detach_keys),
    };
    let format = OutputFormat {
        stdout: config.attach_stdout == Some(true),
        stderr: config.attach_stderr == Some(true),
        is_raw: options.tty == Some(true),
    };

    let mut state = lock(&exec.state);
    if state.input.is_some() || state.exit_code.is_some() {
        return Err(ApiError::conflict("the exec has already been started: create another"));
    }

    let size = console::window_size(options.console_size.as_deref()).unwrap_or(state.size);
    let message = start_message(config, size, input.is_attached)?;
    let (process, messages) = mpsc::channel(1);
    state.input = Some(process.clone());
    drop(state);

    let launch = Launch { dir: server.dir(&exec.container), exec, request: message, format, input, process };
    if is_detached {
        tokio::spawn(launch.run(None, messages));
        return Ok(().into_response());
    }

    let (response, client) = http::hijack(request, format);
    tokio::spawn(launch.run(Some(client), messages));
    Ok(response)
}

pub(super) fn resize(server: Arc<Server>, request: Request) -> Result<Response> {
    let exec = server.execs.get(&request.name)?;
    let size = attach::requested_size(&request)?;
    lock(&exec.state).size = size;

    let input = lock(&exec.state).input.clone();
    if let Some(input) = input {
        let _has_exited = input.blocking_send(Message::Resize(size));
    }
    Ok(().into_response())
}

pub(super) fn inspect(server: Arc<Server>, request: Request) -> Result<Response> {
    let exec = server.execs.get(&request.name)?;
    let config = &exec.config;
    let state = lock(&exec.state).clone();

    let mut command = config.cmd.iter().flatten().cloned();
    let process = ProcessConfig {
        privileged: Some(false),
        user: config.user.clone(),
        tty: config.tty,
        entrypoint: command.next(),
        arguments: Some(command.collect()),
    };

    let mut response = serde_json::json!(ExecInspectResponse {
        id: Some(exec.id.clone()),
        container_id: Some(exec.container.id.clone()),
        running: Some(state.input.is_some()),
        pid: Some(state.pid.into()),
        process_config: Some(process),
        open_stdin: config.attach_stdin,
        open_stdout: config.attach_stdout,
        open_stderr: config.attach_stderr,
        ..ExecInspectResponse::default()
    });

    // docker-py needs the key even while it is null.
    response["ExitCode"] = state.exit_code.into();
    Ok(http::json(&response))
}

impl Launch {
    async fn run(self, client: Option<PendingStream>, messages: mpsc::Receiver<Message>) {
        let mut client = match client {
            Some(client) => client.open().await.ok(),
            None => None,
        };

        // The session breaks if the container exits, which kills the process.
        let exit_code = self.run_session(&mut client, messages).await.unwrap_or(view::EXIT_KILLED);
        self.record_exit(exit_code);

        // Clients ask for the exit code as soon as the stream ends.
        if let Some(client) = client {
            client.finish().await;
        }
    }

    async fn run_session(
        &self,
        client: &mut Option<ClientStream>,
        messages: mpsc::Receiver<Message>,
    ) -> io::Result<u8> {
        let (reader, writer) = tokio::io::split(console::open(&self.dir, &self.request).await?);
        let mut monitor = MessageReader::new(reader);
        tokio::spawn(console::write_messages(messages, writer));

        if let Some(ClientStream { input, output }) = client {
            tokio::select! {
                exit_code = self.copy_output(&mut monitor, Some(output)) => return exit_code,
                () = console::copy_input(input, self.input.clone(), &self.process) => {}
            }
        }

        // As under Docker, the process outlives its client.
        *client = None;
        self.copy_output(&mut monitor, None).await
    }

    async fn copy_output(
        &self,
        monitor: &mut MessageReader<ReadHalf<UnixStream>>,
        mut client: Option<&mut ClientOutput>,
    ) -> io::Result<u8> {
        loop {
            let data = match monitor.next().await? {
                Message::Started(pid) => {
                    lock(&self.exec.state).pid = pid;
                    continue;
                }
                Message::Stdout(data) => self.format.encode(false, &data),
                Message::Stderr(data) => self.format.encode(true, &data),
                Message::Error(text) => self.format.encode(true, format!("{text}\r\n").as_bytes()),
                Message::Exit(code) => return Ok(code),
                _ => continue,
            };

            if let Some(output) = &mut client
                && output.send(data).await.is_err()
            {
                client = None;
            }
        }
    }

    fn record_exit(&self, exit_code: u8) {
        let mut state = lock(&self.exec.state);
        state.exit_code = Some(exit_code);
        state.input = None;
    }
}
