"""Whether a GPU can run a kernel."""

from __future__ import annotations

from gala_mpi.files import first_line

OTHER_BUILD = "install a torch built for this GPU: those before Turing (V100, P100) need the CUDA 12.6 build, cu126"
FREE_GPU = "check with nvidia-smi that the GPU has free memory; in exclusive mode, start MPS or run one rank per GPU"


def kernel_fault(index: int) -> tuple[str, str] | None:
    """Run a tiny kernel on GPU `index`; None if it works, else what is wrong and the remedy.

    `torch.cuda.is_available()` only counts devices, whether or not this build has code for them.
    """
    import torch

    try:
        torch.ones(1, device=torch.device("cuda", index)).add_(1).item()
    except (RuntimeError, torch.cuda.DeferredCudaCallError) as error:
        fix = OTHER_BUILD if "no kernel image" in str(error) else FREE_GPU
        return f"torch {torch.__version__} cannot run a kernel on GPU {index} ({first_line(error)})", fix
    return None
