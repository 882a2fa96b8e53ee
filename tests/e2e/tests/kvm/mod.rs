//! Runs nova as it is installed, on Debian 13 with systemd and real KVM. See docs/testing.md.
//!
//! ```text
//! test --SSH--> QEMU (emulated, with SVM): Debian 13, nova --> QEMU (KVM): the workload
//! ```
//!
//! A boot of a workload costs minutes, so each user boots one, and all checks share it.

mod machine;

use self::machine::Machine;

/// The user and the function in `steps.sh` of each step. Every step has a login session of its own.
const STEPS: &[(&str, &str)] = &[
    ("root", "install_nova"),
    ("user", "refuses_without_access"),
    ("root", "grant_access"),
    ("user", "names_outdated_node"),
    ("user", "start_workload"),
    ("user", "uses_kvm"),
    ("root", "user_is_jailed"),
    ("user", "stop_node"),
    ("root", "refuses_without_device"),
    ("root", "create_root_only_device"),
    ("root", "start_workload"),
    ("root", "uses_kvm"),
    ("root", "root_is_jailed"),
    ("root", "restart_does_not_emulate"),
    ("root", "stop_node"),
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
        machine.run_step(user, function);
    }
}
