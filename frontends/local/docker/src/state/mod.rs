//! The state that a server keeps beside the node's.

mod events;
mod execs;
mod images;
mod records;
mod table;

pub(crate) use self::events::{ContainerEvent, EventLog};
pub(crate) use self::execs::{Exec, ExecState, Execs};
pub(crate) use self::images::{ImageNames, canonical_name, parse_reference, repository};
pub(crate) use self::records::{Container, ContainerRecord, NetworkRecord, VolumeRecord, check_name, random_id};
pub(crate) use self::table::{Table, lock};
