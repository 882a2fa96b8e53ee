//! Boots a pod's guest.

use std::sync::Arc;

use super::PodActor;
use crate::console::ContainerStatus;
use crate::guest::{BootSpec, Container, Guest, GuestError, VolumeClaim, is_relay_ready};
use crate::history::Step;
use crate::placement::Placement;
use crate::pods::failure::BootError;
use crate::syscalls::SyscallError;

impl PodActor {
    pub(super) async fn boot(
        &mut self,
        placement: &Placement,
        token: [u8; 16],
        generation: u64,
        sandbox: Option<&str>,
    ) -> Result<(Guest, Option<VolumeClaim>), BootError> {
        let node = Arc::clone(&self.node);
        let uid = placement.pod_uid();
        let children = &node.children;
        let kind = node.guests.kind_of(placement);

        if let Some(flows) = &node.flows {
            // Clear leftover flows so that traffic for the address's previous holder cannot reach this pod.
            flows.remove(placement.endpoint.ip).await?;
        }

        let wait_for_attach = self.waits_for_attach(placement);
        children.on_guest_start(uid, generation);
        let (container, volumes) = self.prepare_container(placement, wait_for_attach).await?.unzip();

        if kind.takes_vmm_user() {
            children.users.allocate(uid).await?;
        } else {
            children.users.release(uid).await;
        }
        let vmm_user = node.vmm_user(placement);

        let cid = if node.guests.needs_cid(kind) { Some(children.cids.allocate(uid)?) } else { None };
        node.ensure_supervisor(placement).await?;

        // The group of the directories is only known once the supervisor is running.
        self.dirs = node.dirs(placement);
        self.dirs.create(kind, &placement.socket_file, vmm_user)?;
        crate::syscalls::check_selection(placement, node.syscalls.is_some(), node.guests.uses_sandboxes())?;

        self.admit_containers(placement, generation, &token)?;
        if let Some(syscalls) = &node.syscalls {
            // Register before boot, so that the syscall supervisor creates its socket in the pod's directory before the
            // guest connects.
            syscalls.admit(placement, generation, &token, &node.backend(placement))?;
        } else {
            crate::syscalls::reject_recording(placement)?;
        }

        node.history.record(uid, generation, Step::DirectoriesCreated, "");

        let turn = match &node.images {
            Some(images) if container.is_some() => images.boots.next_turn().await,
            _ => None,
        };

        let ports = &node.link_ports(placement);
        let dirs = &self.dirs;
        let container = container.as_ref();
        let boot = BootSpec { kind, placement, token, ports, dirs, vmm_user, cid, children, sandbox, container };
        let guest = boot.start().await?;
        if let Some(turn) = turn {
            tokio::spawn(turn.hold_until_ready(kind.console_log(dirs)));
        }

        if let Some(cid) = guest.cid() {
            children.cids.reserve(uid, cid);
            // The CID of an externally started VM has only now become known.
            if let Err(error) = self.admit_containers(placement, generation, &token) {
                tracing::warn!("failed to register {uid} with the syscall supervisor: {error}");
            }
        }

        node.history.record(uid, generation, Step::GuestStarted, guest.describe_pids());
        Ok((guest, volumes))
    }

    /// Returns whether a client is about to attach to this boot. None is after a restart by the restart policy.
    fn waits_for_attach(&self, placement: &Placement) -> bool {
        if self.is_first_boot(placement) {
            return placement.guest.image.as_ref().is_some_and(|image| image.attach);
        }

        self.desired_rx.borrow().wait_for_attach && self.status.borrow().restart_count == 0
    }

    /// Returns whether this is the pod's first boot, or repeats one that an exit of the agent has interrupted.
    fn is_first_boot(&self, placement: &Placement) -> bool {
        let Some(record) = self.node.children.pods.get(placement.pod_uid()) else { return true };
        let is_restart = record.restart_count > 0 || self.desired_rx.borrow().restarts > 0;
        let has_reported = self.node.container_status(placement).is_some_and(|it| it != ContainerStatus::default());

        record.generation == 0 || !(is_restart || has_reported)
    }

    /// Registers the pod with the syscall supervisor, if its containers have profiles.
    fn admit_containers(&self, placement: &Placement, generation: u64, token: &[u8; 16]) -> Result<(), SyscallError> {
        if placement.container_profiles
            && let Some(syscalls) = &self.node.syscalls
        {
            let backend = self.node.backend(placement);
            syscalls.admit_containers(placement, generation, token, &backend, &self.dirs.shared)?;
        }
        Ok(())
    }

    async fn prepare_container(
        &self,
        placement: &Placement,
        wait_for_attach: bool,
    ) -> Result<Option<(Container, VolumeClaim)>, GuestError> {
        let Some(launch) = &placement.guest.image else { return Ok(None) };
        let Some(images) = &self.node.images else {
            return Err(GuestError::Placement("guest.image needs an image store: set --state-dir".to_owned()));
        };
        self.node.guests.kind_of(placement).check_image_support()?;

        let volumes = images.claim_volumes(placement)?;
        let container = images.prepare(placement, launch, wait_for_attach).await?;
        Ok(Some((container, volumes)))
    }

    /// Returns whether the guest has started its relay.
    pub(super) fn check_connected(&mut self) -> bool {
        let Some(instance) = &mut self.instance else { return false };
        let kind = self.node.guests.kind_of(&instance.placement);
        instance.is_connected = instance.is_connected
            || !kind.reports_relay()
            || is_relay_ready(&kind.console_log(&self.dirs)).unwrap_or(true);

        if !instance.is_connected {
            self.status.send_modify(|status| status.reason = "waiting for the guest to boot".to_owned());
        }

        instance.is_connected
    }
}
