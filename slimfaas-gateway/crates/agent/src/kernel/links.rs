//! The links that keep programs attached: pinned in a bpffs, or open in this process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use super::KernelError;
use crate::bpf;
use crate::pins::{Pins, remove_links};

/// A loaded program and where it attaches.
#[derive(Clone, Copy)]
pub(super) struct Attachable<'a> {
    pub(super) name: &'static str,
    pub(super) program: BorrowedFd<'a>,
    pub(super) attach_type: u32,
}

pub(super) struct CgroupLinks {
    /// Directory for pinning; with `None`, links end with this process.
    pins: Option<Pins>,
    /// The pins of this start; created with the first link.
    dir: Option<PathBuf>,
    /// Links by name, with their file descriptor unless they are pinned.
    links: BTreeMap<String, Option<OwnedFd>>,
}

impl CgroupLinks {
    pub(super) const fn new(pins: Option<Pins>) -> Self {
        Self {
            pins,
            dir: None,
            links: BTreeMap::new(),
        }
    }

    pub(super) fn add(
        &mut self,
        link: String,
        what: Attachable<'_>,
        cgroup: &Path,
    ) -> Result<(), KernelError> {
        let fail = |operation| {
            move |source| KernelError::Link {
                name: what.name,
                operation,
                source,
            }
        };
        let file = File::open(cgroup).map_err(|source| KernelError::Cgroup {
            path: cgroup.to_owned(),
            source,
        })?;
        let open = bpf::create_link(what.program, file.as_fd(), what.attach_type)
            .map_err(fail("attach"))?;
        if let (Some(pins), None) = (&self.pins, &self.dir) {
            self.dir = Some(pins.new_links()?);
        }
        let kept = match &self.dir {
            Some(dir) => {
                bpf::pin(&open, &dir.join(&link)).map_err(fail("pin"))?;
                None
            }
            None => Some(open),
        };
        self.links.insert(link, kept);
        Ok(())
    }

    pub(super) fn remove(&mut self, link: &str) -> io::Result<()> {
        if let Some(dir) = &self.dir {
            let file = dir.join(link);
            bpf::detach_pinned(&file)?;
            fs::remove_file(&file)?;
        }
        self.links.remove(link);
        Ok(())
    }

    pub(super) fn has(&self, link: &str) -> bool {
        self.links.contains_key(link)
    }

    pub(super) fn with_prefix(&self, prefix: &str) -> Vec<String> {
        self.links
            .keys()
            .filter(|link| link.starts_with(prefix))
            .cloned()
            .collect()
    }

    /// Detaches the links of earlier starts.
    pub(super) fn remove_earlier(&self) -> Result<(), KernelError> {
        if let (Some(pins), Some(dir)) = (&self.pins, &self.dir) {
            pins.remove_all_but(dir)?;
        }
        Ok(())
    }

    /// Detaches the links of this start.
    pub(super) fn abandon(&mut self) -> Result<(), KernelError> {
        self.links.clear();
        if let Some(dir) = self.dir.take() {
            remove_links(&dir)?;
        }
        Ok(())
    }
}
