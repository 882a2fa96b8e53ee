//! Chooses and orders the services to start.

use crate::error::ProjectError;
use crate::service::Service;

/// Removes and returns the services named by `keys`, or without keys those that `profiles` enable, and all that they
/// depend on.
pub(crate) fn select(
    services: &mut Vec<Service>,
    keys: &[String],
    profiles: &[String],
) -> Result<Vec<Service>, ProjectError> {
    if let Some(key) = keys.iter().find(|key| services.iter().all(|service| service.key != **key)) {
        return Err(ProjectError::UnknownService { key: key.clone() });
    }

    let enabled = services.iter().filter(|service| is_enabled(service, profiles));
    let enabled: Vec<_> = enabled.map(|service| service.key.clone()).collect();
    let mut wanted = if keys.is_empty() { enabled.clone() } else { keys.to_vec() };

    let mut selected = Vec::new();
    while let Some(index) = services.iter().position(|service| !service.is_scaled_down && wanted.contains(&service.key))
    {
        let service = services.remove(index);
        for (key, dependency) in &service.depends_on {
            if dependency.is_required || enabled.contains(key) {
                wanted.push(key.clone());
            }
        }
        selected.push(service);
    }

    let keys: Vec<_> = selected.iter().map(|service| service.key.clone()).collect();
    for service in &mut selected {
        service.depends_on.retain(|key, _| keys.contains(key));
    }
    Ok(selected)
}

/// Puts each service after its dependencies, and sets its depth.
pub(crate) fn order(mut pending: Vec<Service>) -> Result<Vec<Service>, ProjectError> {
    let mut ordered = Vec::<Service>::new();
    while !pending.is_empty() {
        let depth = ordered.last().map_or(0, |last| last.depth + 1);
        let is_ordered = |key: &String| ordered.iter().any(|service| service.key == *key);
        let ready: Vec<_> = pending.extract_if(.., |service| service.depends_on.keys().all(is_ordered)).collect();
        if ready.is_empty() {
            let keys = pending.into_iter().map(|service| service.key).collect();
            return Err(ProjectError::DependencyCycle { keys });
        }

        for mut service in ready {
            service.depth = depth;
            ordered.push(service);
        }
    }

    Ok(ordered)
}

pub(crate) fn is_enabled(service: &Service, profiles: &[String]) -> bool {
    service.profiles.is_empty() || profiles.iter().any(|profile| profile == "*" || service.profiles.contains(profile))
}
