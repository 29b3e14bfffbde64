"""GPU packing on Alibaba's openb trace."""
