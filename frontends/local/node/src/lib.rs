//! The local node: the production supervisors and node agent, with generated keys and configuration.
//!
//! ```text
//! nova --client--> node/api.sock --> daemon, with the agent --> supervisors and guests
//! ```
//!
//! The [`daemon`] is the only writer of the [`records`]. Any of these processes can be killed: the daemon restarts the
//! supervisors, and the next [`client`] restarts the daemon, which adopts the processes that it finds.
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

pub mod admin;
pub mod apparmor;
pub mod bundle;
pub mod client;
pub mod compat;
pub mod config;
pub mod daemon;
pub mod disk;
pub mod file_limit;
pub mod file_system;
pub mod files;
pub mod grant;
pub mod hints;
pub mod home;
pub mod host;
pub mod names;
pub mod network;
pub mod offline;
pub mod peers;
pub mod pid_file;
pub mod pki;
pub mod ports;
pub mod profile;
pub mod projects;
pub mod records;
pub mod repo;
mod roots;
pub mod rules;
pub mod secret;
pub mod shares;
pub mod spawn;
pub mod trash;
pub mod unit;
pub mod volume;
