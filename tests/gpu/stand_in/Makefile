# Builds the stand-in into the current folder. SITE is the site-packages of a CUDA build of torch.
VPATH    := $(dir $(lastword $(MAKEFILE_LIST)))
CXXFLAGS := -std=c++20 -fPIC -Wall -Wno-catch-value \
	$(addprefix -isystem $(SITE)/,torch/include nvidia/cu13/include nvidia/nccl/include)
RUNTIME  := collectives.o communicator.o control.o devices.o events.o launches.o memory.o process.o stream.o

all: libstand_in_operators.so libnvidia-ml.so.1

# It has the driver's name, so that nothing in the process reaches a real GPU.
libcuda.so.1: $(RUNTIME)
	$(CXX) -shared -Wl,-soname,$@ -o $@ $^

libnvidia-ml.so.1: libcuda.so.1
	ln -sf $< $@

libstand_in_operators.so: operators.o libcuda.so.1
	$(CXX) -shared -o $@ $^ -L$(SITE)/torch/lib -ltorch_cpu -lc10 -lc10_cuda

$(RUNTIME) operators.o: process.h stream.h
collectives.o communicator.o control.o: communicator.h
