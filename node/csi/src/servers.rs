//! The sockets that the driver serves, each in a task of its own, until all are told to stop.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::admin::OperatorSocket;
use nova_daemon::part::Parts;
use nova_daemon::{admin, causes};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Server;

use crate::broker::{self, Broker, BrokerSocket};
use crate::incoming::Incoming;
use crate::plugin::{Plugin, Services};
use crate::socket::{self, Place};

/// Longest time for calls that are under way when the driver ends. Kubernetes gives a program three times as much.
const GRACE: Duration = Duration::from_secs(5);

/// What an operator can ask.
#[derive(Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(crate) enum Question {
    Metrics,
    Ready,
}

/// All that is served.
pub(crate) struct Servers {
    tasks: JoinSet<Result<(), String>>,
    stop: watch::Sender<bool>,
}

impl Servers {
    pub(crate) fn new() -> Self {
        Self { tasks: JoinSet::new(), stop: watch::Sender::new(false) }
    }

    /// Answers a kubelet that wants volumes.
    pub(crate) fn calls(&mut self, path: &Path, plugin: Plugin) -> Result<Place, String> {
        let (listener, place) = socket::listen(path).map_err(|error| text(&error))?;
        let (services, incoming) = (Services::new(plugin), Incoming::on(listener));
        let until = stopped(self.stop.subscribe());
        self.spawn(Server::builder().serve_with_incoming_shutdown(services, incoming, until));
        Ok(place)
    }

    /// Answers an operator, unless another driver does.
    pub(crate) fn operator(&mut self, path: &Path, parts: Arc<Parts>) -> Result<(), String> {
        // What is wrong with the folder, the next line says.
        let _ = path.parent().map(fs::create_dir_all);
        let socket = OperatorSocket::bind(path).map_err(|error| text(&error))?;
        let until = stopped(self.stop.subscribe());
        let answer = move |question| match question {
            Question::Metrics => Ok(json!(parts.measure())),
            Question::Ready => Ok(json!(parts.needed().find_map(|(_, problem)| problem))),
        };
        self.spawn(async move { admin::serve(&socket, answer, until).await });
        Ok(())
    }

    /// Opens sockets of pods for supervisors of this group.
    pub(crate) fn broker(&mut self, path: &Path, group: Option<u32>, broker: Arc<Broker>) -> Result<(), String> {
        let socket = BrokerSocket::bind(path, group).map_err(|error| text(&error))?;
        let until = stopped(self.stop.subscribe());
        self.spawn(async move {
            tokio::select! {
                served = broker::serve(&socket, broker) => served,
                () = until => Ok(()),
            }
        });
        Ok(())
    }

    /// Waits until one of them ends, which none should, and says why.
    pub(crate) async fn failed(&mut self) -> String {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => error,
            ended => format!("a socket is not served any more: {ended:?}"),
        }
    }

    /// Lets calls that are under way come to their end.
    pub(crate) async fn end(mut self) {
        self.stop.send_replace(true);
        let all = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(GRACE, all).await.is_err() {
            tracing::warn!("calls were still under way; who made them will repeat them");
        }
    }

    fn spawn<E: Error + 'static>(&mut self, server: impl Future<Output = Result<(), E>> + Send + 'static) {
        self.tasks.spawn(async move { server.await.map_err(|error| text(&error)) });
    }
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

fn text(error: &(dyn Error + 'static)) -> String {
    causes::on_one_line(error)
}
