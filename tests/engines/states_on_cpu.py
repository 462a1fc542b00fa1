"""Lets vLLM 0.32 speculate with a recurrent model on a CPU.

With a draft model, it moves states between blocks with two Triton kernels. This module makes the
same moves with the copies that vLLM uses without a draft model.
"""

import torch
from vllm import _custom_ops
from vllm.v1.worker import mamba_utils


def allow_steps_of_one_token():
    """vLLM passes a single state index with a stride that its own kernel refuses."""
    update = _custom_ops.fused_sigmoid_gating_delta_rule_update_cpu

    def update_with_unit_stride(*, initial_state_indices, **others):
        indices = initial_state_indices.clone(memory_format=torch.contiguous_format)
        return update(initial_state_indices=indices, **others)

    _custom_ops.fused_sigmoid_gating_delta_rule_update_cpu = update_with_unit_stride


class UnfusedStateCopies:
    def __init__(self):
        self._preprocess = mamba_utils.preprocess_mamba
        self._step = None

    def install(self):
        mamba_utils.preprocess_mamba = self.move_to_running_block
        mamba_utils.postprocess_mamba_align_gpu = self.save_at_block_boundary

    def move_to_running_block(self, *args, align_ctx=None):
        self._step = args
        self._preprocess(*args)

    def save_at_block_boundary(
        self, *, num_accepted_tokens_gpu, num_accepted_tokens_cpu_tensor, **_
    ):
        """If the accepted tokens have filled a block, that block gets the state at its end."""
        step, caches, _, state_blocks, batch, requests, layers, copy_functions, copies = self._step
        block_tokens = copies.mamba_spec.block_size
        copies.offset = 0
        for row, name in enumerate(batch.req_ids):
            accepted = int(num_accepted_tokens_gpu[row])
            drafted = len(step.scheduled_spec_decode_tokens.get(name, ()))
            certain = requests[name].num_computed_tokens + step.num_scheduled_tokens[name] - drafted
            boundary = (certain + accepted - 1) // block_tokens * block_tokens
            num_accepted_tokens_cpu_tensor[row] = accepted
            if boundary < certain:
                continue
            source = state_blocks[name]
            target = boundary // block_tokens - 1
            if source == target:
                num_accepted_tokens_cpu_tensor[row] = 1
            mamba_utils.collect_mamba_copy_meta(
                copies,
                caches,
                copy_functions,
                copies.mamba_group_ids,
                source,
                target,
                boundary - certain,
                requests[name],
                layers,
            )
        mamba_utils.do_mamba_copy_block(copies)
