//! Uploads the frozen state as a sorted segment and adds it to the segment list. The replica that
//! created the segment's last entry starts immediately. The others take over only if the segment is
//! not listed after a timeout.

use super::format::CommitGroup;
use super::rewriting::segment_location;
use super::segments::{SEGMENT_LIST_REGISTER, SegmentList, SegmentTracker};
use super::{MILLISECOND_NS, PutResponse, Replica};
use crate::command::write_batch::WriteBatch;
use crate::command::{Command, MAX_VALUE_BYTES, RegisterVersion};
use crate::objects::location::ObjectLocation;
use crate::offset::Position;
use crate::sorted::file::SortedSegment;

/// Approximately how long a replica waits to take over an upload after a peer has failed.
const FAILOVER_TAKEOVER_NS: u64 = 200 * MILLISECOND_NS;

/// The progress of uploading and listing the frozen segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SegmentUpload {
    first_position: Position,
    stage: SegmentUploadStage,
}

#[derive(Clone, Copy, Debug, Default)]
enum SegmentUploadStage {
    /// Nothing has been done yet.
    #[default]
    NotStarted,
    /// The upload starts at the deadline, unless another replica lists the segment first.
    Waiting { deadline_ns: u64, generation: u32 },
    /// The upload is in flight.
    Uploading(SortedSegment),
    /// The segment is uploaded, and a list update conditional on this version is in flight.
    Listing(SortedSegment, RegisterVersion),
}

impl SegmentUpload {
    pub(super) fn next_timeout_ns(self) -> Option<u64> {
        match self.stage {
            SegmentUploadStage::Waiting { deadline_ns, .. } => Some(deadline_ns),
            _ => None,
        }
    }
}

impl Replica {
    pub(super) fn advance_segment_upload(&mut self, now_ns: u64) {
        let frozen = self.applied.segment_tracker().and_then(SegmentTracker::first_frozen_position);
        if frozen != Some(self.segment_upload.first_position) {
            if let SegmentUploadStage::Uploading(sorted) = self.segment_upload.stage {
                self.uploads.cancel(segment_location(&sorted)); // A peer has listed its own.
            }
            let (first_position, stage) = (frozen.unwrap_or(0), SegmentUploadStage::NotStarted);
            self.segment_upload = SegmentUpload { first_position, stage };
        }
        if frozen.is_none() {
            return;
        }
        match self.segment_upload.stage {
            SegmentUploadStage::NotStarted if self.created_last_entry => {
                self.upload_segment(now_ns, 0);
            }
            SegmentUploadStage::NotStarted => self.wait_for_peer_upload(now_ns, 0),
            SegmentUploadStage::Waiting { deadline_ns, generation } if deadline_ns <= now_ns => {
                self.upload_segment(now_ns, generation);
            }
            SegmentUploadStage::Listing(sorted, version)
                if self.segment_list_version() != version =>
            {
                self.add_segment_to_list(sorted);
            }
            _ => {}
        }
    }

    fn wait_for_peer_upload(&mut self, now_ns: u64, generation: u32) {
        // Duplicates of a slow upload would slow it further.
        let size_bytes = self.applied.segment_tracker().map_or(0, SegmentTracker::frozen_bytes);
        let timeout_ns = self.profile.segment_takeover_ns(size_bytes);
        let deadline_ns = now_ns + self.latency.rng.jitter(timeout_ns);
        self.segment_upload.stage = SegmentUploadStage::Waiting { deadline_ns, generation };
    }

    /// Shortens the wait for a peer's upload, because that peer may have failed.
    pub(super) fn expedite_segment_takeover(&mut self, now_ns: u64) {
        if let SegmentUploadStage::Waiting { deadline_ns, .. } = &mut self.segment_upload.stage {
            let soon_ns = now_ns + self.latency.rng.jitter(FAILOVER_TAKEOVER_NS);
            *deadline_ns = soon_ns.min(*deadline_ns);
        }
    }

    pub(super) fn segment_list_version(&self) -> RegisterVersion {
        self.applied.engine().register(SEGMENT_LIST_REGISTER).map_or(0, |(version, _)| version)
    }

    fn upload_segment(&mut self, now_ns: u64, mut generation: u32) {
        if self.profile.has_database() {
            // Puts are unconditional, so no two replicas may use the same key. A repair must still
            // find a higher generation.
            generation = (self.latency.rng.next() >> 33) as u32;
        }
        let frozen =
            self.applied.segment_tracker().and_then(|segments| segments.frozen_segment(generation));
        match frozen {
            Some((sorted, Some(bytes))) => {
                self.segment_upload.stage = SegmentUploadStage::Uploading(sorted);
                self.put_object(now_ns, segment_location(&sorted), bytes);
            }
            Some((sorted, None)) => self.add_segment_to_list(sorted),
            None => {}
        }
    }

    pub(super) fn handle_segment_put(
        &mut self,
        now_ns: u64,
        location: ObjectLocation,
        response: PutResponse,
    ) {
        if let SegmentUploadStage::Uploading(sorted) = self.segment_upload.stage
            && segment_location(&sorted) == location
        {
            match response {
                PutResponse::Created => self.add_segment_to_list(sorted),
                // Either another replica uploaded it and will list it, or this replica did and the
                // first response was lost.
                PutResponse::AlreadyExists => {
                    self.wait_for_peer_upload(now_ns, sorted.trailer.generation + 1);
                }
                PutResponse::Unknown => {}
            }
        }
    }

    fn add_segment_to_list(&mut self, sorted: SortedSegment) {
        let list =
            self.applied.segment_tracker().and_then(|segments| segments.list_with_frozen(sorted));
        let Some(list) = list else { return };
        self.segment_upload.stage =
            SegmentUploadStage::Listing(sorted, self.segment_list_version());
        self.propose_segment_list(&list);
    }

    /// Calls [`propose_segment_list_with_id`](Self::propose_segment_list_with_id) with this
    /// replica's next list update id.
    pub(super) fn propose_segment_list(&mut self, list: &SegmentList) {
        self.list_update_id.1 += 1;
        self.propose_segment_list_with_id(list, self.list_update_id);
    }

    /// Proposes to replace the segment list, conditional on its current version. The commit group
    /// uses a separate instance so that it does not queue behind client commands. Returns `false`
    /// if the list exceeds its register. Appends stop long before, so that takes hundreds of
    /// segments without a merge. Sorting then waits for one.
    pub(super) fn propose_segment_list_with_id(
        &mut self,
        list: &SegmentList,
        (instance, number): (u64, u64),
    ) -> bool {
        let value = list.encode();
        if value.len() > MAX_VALUE_BYTES {
            return false;
        }
        let mut write_batch = WriteBatch::from(Command::SetRegister {
            name: SEGMENT_LIST_REGISTER,
            value: Some(&value),
        });
        write_batch.require_version(SEGMENT_LIST_REGISTER, self.segment_list_version());
        let mut body = Vec::new();
        write_batch.encode(&mut body);
        self.pool.add(&CommitGroup { instance, number, body: &body }, &self.applied);
        true
    }
}
