//! The identity and socket of an externally started dedicated supervisor.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;

use nova_model::{DedicatedWorkload, ValueError, WorkloadRef};

/// A dedicated supervisor, written as `t/service-a=1002:1002:/run/nova-service-a/agent.sock`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DedicatedInstance {
    pub workload: DedicatedWorkload,
    /// UID of the supervisor, which no other process may share.
    pub uid: u32,
    /// GID that is given access to the directories of the workload's pods.
    pub gid: u32,
    /// Socket on which the agent serves this supervisor.
    pub socket: PathBuf,
}

/// An error in a `--dedicated` option.
#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    #[error("expected TENANT/NAME=UID:GID:SOCKET, such as t/service-a=1002:1002:/run/nova-service-a/agent.sock")]
    Syntax,
    #[error(transparent)]
    Workload(#[from] ValueError),
    #[error(
        "--dedicated {workload}: {kind} {id} is shared with another supervisor, so each could access the other's \
         resources: assign a unique one"
    )]
    SharedId { workload: WorkloadRef, kind: &'static str, id: u32 },
    #[error("--dedicated {0} and {1} may be the same workload: write each as TENANT/NAME, and only once")]
    Overlap(WorkloadRef, WorkloadRef),
}

impl DedicatedInstance {
    /// Rejects instances that share a workload, or a UID or GID with each other or with the shared supervisor.
    ///
    /// The agent's own UID is not checked, so that a lab without isolation can use it.
    pub(crate) fn check_unique_ids(
        instances: &[Self],
        shared_uids: &[u32],
        shared_gid: Option<u32>,
    ) -> Result<(), InstanceError> {
        let mut uids = BTreeSet::from_iter(shared_uids);
        let mut gids = BTreeSet::from_iter(&shared_gid);
        for (index, Self { workload, uid, gid, .. }) in instances.iter().enumerate() {
            if let Some(other) = instances[..index].iter().find(|other| other.workload.name.overlaps(&workload.name)) {
                return Err(InstanceError::Overlap(other.workload.name.clone(), workload.name.clone()));
            }
            if !uids.insert(uid) {
                return Err(InstanceError::SharedId { workload: workload.name.clone(), kind: "user", id: *uid });
            }
            if !gids.insert(gid) {
                return Err(InstanceError::SharedId { workload: workload.name.clone(), kind: "group", id: *gid });
            }
        }

        Ok(())
    }
}

impl FromStr for DedicatedInstance {
    type Err = InstanceError;

    fn from_str(text: &str) -> Result<Self, InstanceError> {
        let (workload, rest) = text.split_once('=').ok_or(InstanceError::Syntax)?;
        let [uid, gid, socket] = rest.splitn(3, ':').collect::<Vec<_>>()[..] else { return Err(InstanceError::Syntax) };
        if socket.is_empty() {
            return Err(InstanceError::Syntax);
        }

        let workload = workload.parse()?;
        let uid = uid.parse().map_err(|_| InstanceError::Syntax)?;
        let gid = gid.parse().map_err(|_| InstanceError::Syntax)?;
        Ok(Self { workload, uid, gid, socket: socket.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_instance() {
        let instance: DedicatedInstance = "service-a=1002:1003:/run/a:b.sock".parse().unwrap();
        assert_eq!(
            (instance.workload.name.to_string().as_str(), instance.uid, instance.gid),
            ("service-a", 1002, 1003)
        );
        assert_eq!(instance.socket, PathBuf::from("/run/a:b.sock"));

        for invalid in
            ["", "service-a", "service-a=1002", "service-a=1002:1003:", "service-a=x:1:/s", "A=1:1:/s", "=1:1:/s"]
        {
            assert!(invalid.parse::<DedicatedInstance>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn rejects_overlapping_workloads() {
        let is_valid = |first: &str| {
            let instances = [format!("{first}=1:1:/a").parse().unwrap(), "t/a=2:2:/b".parse().unwrap()];
            DedicatedInstance::check_unique_ids(&instances, &[], None).is_ok()
        };
        assert_eq!(["u/a", "t/a", "a"].map(is_valid), [true, false, false]);
    }

    #[test]
    fn rejects_shared_uid_or_gid() {
        let check = |ids: &[&str]| {
            let parse = |(ids, name)| format!("{name}={ids}:/run/{name}.sock").parse().unwrap();
            let instances: Vec<DedicatedInstance> = ids.iter().zip(["a", "b"]).map(parse).collect();
            DedicatedInstance::check_unique_ids(&instances, &[1001], Some(2001))
        };

        check(&["1002:1002", "1003:1003"]).unwrap();
        for (ids, expected) in [
            (["1002:1002", "1002:1003"], "--dedicated b: user 1002"),
            (["1002:1002", "1003:1002"], "--dedicated b: group 1002"),
            (["1001:1002", "1003:1003"], "--dedicated a: user 1001"),
            (["1002:2001", "1003:1003"], "--dedicated a: group 2001"),
        ] {
            assert!(check(&ids).unwrap_err().to_string().starts_with(expected), "{ids:?}");
        }
    }
}
