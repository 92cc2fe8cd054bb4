//! A TCP forwarder between a zone and a node, to imitate a broken network or a killed process: it can cut connections, or keep them open
//! without passing anything.

use std::net::SocketAddr;

use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipeMode {
    Forward,
    /// Open connections are closed, and new ones are closed as soon as they are accepted.
    Cut,
    /// Connections stay open, but no data passes.
    Silent,
}

pub struct FaultyPipe {
    pub address: SocketAddr,
    mode: watch::Sender<PipeMode>,
    _task: JoinSet<()>,
}

impl FaultyPipe {
    pub async fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (mode, modes) = watch::channel(PipeMode::Forward);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                connections.spawn(forward(stream, target, modes.clone()));
            }
        });
        Self {
            address,
            mode,
            _task: task,
        }
    }

    pub fn set(&self, mode: PipeMode) {
        self.mode.send_replace(mode);
    }
}

async fn forward(mut from: TcpStream, target: SocketAddr, mut modes: watch::Receiver<PipeMode>) {
    if *modes.borrow_and_update() == PipeMode::Cut {
        return;
    }
    let Ok(mut to) = TcpStream::connect(target).await else { return };
    loop {
        let mode = *modes.borrow_and_update();
        tokio::select! {
            changed = modes.changed() => if changed.is_err() { return },
            // Data that is being copied when the mode changes is lost, so after a silence the connection is unusable, as with a real
            // network.
            _ = tokio::io::copy_bidirectional(&mut from, &mut to), if mode == PipeMode::Forward => return,
            () = std::future::ready(()), if mode == PipeMode::Cut => return,
        }
    }
}
