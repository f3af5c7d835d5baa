//! The application that release tools deploy: two web pods, a StatefulSet and a CronJob.

use anyhow::{Result, ensure};

use super::application::{Application, MemberReplicas};
use crate::e2e::cluster::{TIMEOUT, wait};

/// The values that the owner declares in the manifests.
#[derive(Clone, Copy)]
pub(super) struct Site {
    pub(super) web_image: &'static str,
    /// A variable in the pod template of `web`.
    pub(super) web_version: usize,
    /// A part of the name of a ConfigMap that no workload uses.
    pub(super) settings_version: usize,
    pub(super) db_replicas: u64,
    pub(super) suspend: bool,
}

impl Site {
    pub(super) const FIRST: Self = Self {
        web_image: "slimfaas-example:dev",
        web_version: 0,
        settings_version: 0,
        db_replicas: 1,
        suspend: false,
    };

    pub(super) fn yaml(self, app: &Application<'_>) -> String {
        include_str!("manifests/site.yaml")
            .replace("${NAMESPACE}", &app.fixture.namespace)
            .replace("${WEB_IMAGE}", self.web_image)
            .replace("${WEB_VERSION}", &self.web_version.to_string())
            .replace("${SETTINGS_VERSION}", &self.settings_version.to_string())
            .replace("${DB_REPLICAS}", &self.db_replicas.to_string())
            .replace("${SUSPEND}", &self.suspend.to_string())
    }

    /// Sends requests until the application runs as declared.
    pub(super) fn wake_whole(self, app: &Application<'_>) -> Result<()> {
        wait("the group wakes whole", TIMEOUT, || {
            app.get("/hello/x")?;
            self.check_whole(app).map(Some)
        })
    }

    /// Waits until the application runs as declared, beside no object of a gateway.
    pub(super) fn wait_restored(self, app: &Application<'_>) -> Result<()> {
        wait("the namespace is restored", TIMEOUT, || {
            self.check_whole(app)?;

            let own = app
                .fixture
                .list("configmaps", "app.kubernetes.io/managed-by=slimfaas")?;
            ensure!(own.is_empty(), "ConfigMaps are left: {own:?}");
            let services = app.fixture.list("services", "")?;
            ensure!(services.len() == 2, "Services are left: {services:?}");
            let selector =
                "endpointslice.kubernetes.io/managed-by!=endpointslice-controller.k8s.io";
            let slices = app.fixture.list("endpointslices", selector)?;
            ensure!(slices.is_empty(), "EndpointSlices are left: {slices:?}");
            Ok(Some(()))
        })
    }

    fn check_whole(self, app: &Application<'_>) -> Result<()> {
        let replicas = [("web".to_owned(), 2), ("db".to_owned(), self.db_replicas)];
        app.check_awake(&MemberReplicas::from(replicas))?;

        let suspend = is_suspended(app)?;
        ensure!(
            suspend == self.suspend,
            "the CronJob has suspend: {suspend}"
        );
        Ok(())
    }
}

/// Returns whether all workloads are at zero, and the CronJob is suspended.
pub(super) fn is_asleep(app: &Application<'_>) -> Result<bool> {
    Ok(is_suspended(app)? && app.replicas()?.values().all(|replicas| *replicas == 0))
}

/// Waits for [`is_asleep`], and until the pods are gone.
pub(super) fn wait_asleep(app: &Application<'_>) -> Result<()> {
    wait("the group sleeps", TIMEOUT, || {
        Ok((is_asleep(app)? && app.fixture.list("pods", "")?.is_empty()).then_some(()))
    })
}

fn is_suspended(app: &Application<'_>) -> Result<bool> {
    Ok(app.fixture.get("cronjob", "report")?["spec"]["suspend"] == true)
}
