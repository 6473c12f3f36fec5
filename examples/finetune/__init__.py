"""distilgpt2 is fine-tuned with LoRA through the Trainer of transformers, while ranks are killed."""
