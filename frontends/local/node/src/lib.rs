//! The local node: the production supervisors and node agent, with generated keys and configuration.
//!
//! ```text
//! nova --client--> node/api.sock --> daemon, with the agent --> supervisors and guests
//! ```
//!
//! This crate is the only writer of the workload records. Any of these processes can be killed: the daemon restarts the
//! supervisors, and the next client restarts the daemon, which adopts the processes that it finds. While no
//! daemon runs, [`serve_one`] makes the changes that need none.
//!
//! A supervisor's jail has the whole directory of each file that it uses, so they are kept apart:
//!
//! | Under `node/` | Contents | Visible to |
//! |---|---|---|
//! | `.` | The API socket, signing keys and configuration | No supervisor |
//! | `policy/` | Verification keys and root certificates | All supervisors |
//! | `control/` | The agent's control socket | The shared supervisor |
//! | `inputs/NAME/` | Bundle, hosts file, name servers, proxy login and interception CA | One network supervisor |
//! | `secrets/NAME/` | SVIDs and credentials | One network supervisor |
//! | `shared/`, `dedicated/NAME.TENANT/own/` | Audit log, admin socket, bundle store | One network supervisor |
//! | `syscalls/`, `syscall-inputs/` | Audit log and admin socket; profiles and endpoints | The syscall supervisor |
//! | `recordings/` | Syscalls of `--record` runs | The syscall supervisor |

mod bundle;
mod config;
mod daemon;
mod offline;
mod pki;
mod ports;
mod roots;
mod session;
mod storage;

pub use self::daemon::{NodeError, run};
pub use self::offline::serve_one;
pub use self::session::hold_session;
