"""Why a run leaves a dead letter without waiting for it. Letters with the same concern have the same cause, so a
person can close one group without discarding what another one says."""

from enum import StrEnum


class Concern(StrEnum):
    """Each value is the title of the cause. It is stored."""

    FAILED = "a workflow run has failed, and has called its undos (an undo that fails has its own letter)"
    FAILED_BEFORE_CANCEL = "steps of a workflow run had failed before it was cancelled"
    RAISED_AFTER_CANCEL = "a cancelled workflow run has met an error, and has called its undos all the same"
    HALF_DONE = "a workflow run has ended early, and the steps before its commit() stay"
    NOT_UNDONE = "a workflow run has ended, and steps that took effect are not undone"
    UNSURE = "steps of a workflow run may have taken effect, and are not undone"
    UNDONE_TWICE = "a workflow run and its child may both call the same undo"
    CLEAN_UP = "a clean-up of a workflow run may be missing"
    SPARED = "a cancelled workflow run has tried a failed step again, because that looked like a clean-up"
    CAUGHT_CANCEL = "a workflow has caught its cancel again and again"
