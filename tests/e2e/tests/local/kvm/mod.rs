//! Runs nova as it is installed, on Debian 13 with systemd and real KVM. See docs/contributing/testing.md.
//!
//! ```text
//! test --SSH--> QEMU (emulated, with SVM): Debian 13, nova --> QEMU (KVM): the workload
//! ```
//!
//! A boot of a workload costs minutes, so each user boots one that all checks share, and one more runs under
//! AppArmor.

mod machine;

use self::machine::Machine;

/// The step that also needs QEMU's monitor.
const SUSPEND: &str = "suspend_to_ram";

/// The user and the function in `steps.sh` of each step. Every step has a login session of its own.
const STEPS: &[(&str, &str)] = &[
    ("root", "install_nova"),
    ("root", "start_upstream"),
    ("user", "names_file_system"),
    ("user", "refuses_without_access"),
    ("root", "grant_access"),
    ("user", "names_outdated_node"),
    ("user", "start_workload"),
    ("user", "uses_kvm"),
    ("root", "user_is_jailed"),
    ("user", "survives_killed_daemon"),
    ("user", "limits_containers"),
    ("root", "serves_after_logout"),
    ("user", "stop_node"),
    ("root", "user_manager_stops"),
    ("user", "outlives_scope"),
    ("root", "imitate_ubuntu"),
    ("user", "names_profile"),
    ("root", "install_profile"),
    ("user", "ignores_private_copy"),
    ("root", "restore_sysctls"),
    ("user", "lends_nothing"),
    ("user", "jail_ends_with_parent"),
    ("user", "runs_container_under_profile"),
    ("user", "runs_microvm_under_profile"),
    ("root", "exempts_one_run"),
    // The profile stays loaded, and must not affect root.
    ("root", "stays_in_pid_namespace"),
    ("root", "refuses_without_device"),
    ("root", "create_root_only_device"),
    ("root", "start_workload"),
    ("root", "uses_kvm"),
    ("root", "root_is_jailed"),
    ("root", "survives_killed_daemon"),
    ("root", "limits_containers"),
    ("root", SUSPEND),
    ("root", "works_after_suspend"),
    ("root", "follows_clock_back"),
    ("root", "restart_does_not_emulate"),
    ("root", "stop_node"),
    ("root", "remove_profile"),
];

#[test]
#[ignore = "kvm: needs root, mmdebstrap, faketime and ssh"]
fn isolates_workloads_and_refuses_emulation() {
    let machine = Machine::start();
    let requested = std::env::var("NOVA_STEPS");
    let steps = match &requested {
        Ok(list) => list.split(',').map(|step| step.split_once(':').expect("a step is USER:FUNCTION")).collect(),
        Err(_) => STEPS.to_vec(),
    };

    for (user, function) in steps {
        eprintln!("step {user}:{function}");
        if function == SUSPEND {
            machine.suspend();
        } else {
            machine.run_step(user, function);
        }
    }
}
